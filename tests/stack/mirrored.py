"""The same services, each on a mirror. They must all answer while any one node stays off."""

from itertools import cycle
from pathlib import Path

from lab import NODES, Lab
from stack import Stack


class MirroredStack(Stack):
    # The nodes take turns, so each of them stays off once in a round.
    added = ("stay_off",) * len(NODES)

    def __init__(self, lab: Lab, work: Path) -> None:
        super().__init__(lab, work)
        self.turns = cycle(NODES)

    def storage(self, name: str) -> list[str]:
        # A container on a mirror loses its own files at each start.
        volume = ["--volume", "/srv/box:/data"] if name == "box" else super().storage(name)
        # A node's disk must have room for the images of all services.
        return [*volume, "--copies", "2", "--volume-size", "128M" if name == "db" else "64M"]
