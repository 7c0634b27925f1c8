<?php
$wgMainCacheType = CACHE_MEMCACHED;
$wgMemCachedServers = ['cache:11211'];
$wgRateLimits = [];
