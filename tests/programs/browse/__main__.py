"""browse DUNLIN LAB MODULE.JOB: does one job of an operator on the page of `dunlin web`, in Chromium.

LAB is an empty lab with `--own-files --gateway n1,n2,n3`. Run this with Debian's python3, which has Selenium. A job
that fails leaves a screenshot in /tmp. If BROWSE_PICTURES names a directory, each job saves its screenshots there.
"""

import importlib
import sys

from lab import Lab
from page import Page

dunlin, lab_name, job = sys.argv[1:]
module, function = job.split(".")
with Lab(dunlin, lab_name) as lab, Page(job) as page:
    getattr(importlib.import_module(module), function)(lab, page)
    assert not page.script_errors(), "a script of the page has failed"
print("done")
