"""The least that a page fault over TCP can cost: workloads/floor.c, without journal or coherence."""
from drive.lab import Broken


def floor(lab, spin, cpus=None, count=4096, tls=False):
    """Quantiles of the bare round trip between two namespaces of the lab, in us: p50 and p99."""
    def on(node):
        return ["taskset", "-c", cpus[node]] if cpus else []

    mode = ["spin"] * spin + ["tls"] * tls
    port = 7801 + spin
    server = lab.inside("n2", *on("n2"), lab.work / "floor", "serve", port, count // 256, *mode)
    try:
        if server.stdout.readline().strip() != "listening":
            raise Broken("the floor's server did not start")
        toucher = lab.inside("n1", *on("n1"), lab.work / "floor", "touch", lab.address("n2"), port, count, *mode)
        took = sorted(float(line) for line in toucher.stdout)
        if toucher.wait() or len(took) != count:
            raise Broken("the floor's toucher failed")
        return took[count // 2], took[count * 99 // 100]
    finally:
        server.kill()
        server.wait()
