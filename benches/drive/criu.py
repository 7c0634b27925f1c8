"""CRIU as a peer, by peer/criu-move. Its programs have no clients, because CRIU 4.1 cannot dump TCP on a recent kernel."""

import json
from pathlib import Path

from drive.outside import run


def move(mode: str, server: str, fill: str, digest: str) -> tuple[int, int]:
    """The bytes that CRIU sends for a server, and its milliseconds."""
    sent, took = run(Path(__file__).parent.parent / "peer/criu-move", mode, server, fill, digest).split()
    return int(sent), int(took)


def move_redis(mode: str, commands: Path) -> tuple[int, int]:
    """The same for a redis that has carried out a file of commands."""
    server = "redis-server --port 0 --unixsocket $WORK/door --save '' --enable-debug-command yes"
    return move(mode, server, f"redis-cli -s door --pipe <{commands}", "redis-cli -s door debug digest")


def sleep(*lines: str) -> dict[str, float]:
    """The figures of peer/criu-sleep, in milliseconds and bytes."""
    figures: dict[str, float] = json.loads(run(Path(__file__).parent.parent / "peer/criu-sleep", *lines))
    return figures
