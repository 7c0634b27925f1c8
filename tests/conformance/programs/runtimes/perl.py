# A Perl program.
#
# expect: moves
import os

script = r"""
$| = 1;
my %seen;
for (my $turn = 1;; $turn++) {
    $seen{$turn} = "x" x ($turn % 100);
    my @sorted = sort { $a <=> $b } keys %seen;
    my $found = `echo $turn`;
    print $sorted[-1] != $turn || length $seen{$turn} != $turn % 100 || $found != $turn ? "WRONG: $turn\n" : "ok\n";
    select undef, undef, undef, 0.05;
}
"""
os.execv("/usr/bin/perl", ["perl", "-e", script])
