"""The commands that a page shows, and the comparison of their output. README.md beside this file has the notation."""

import re
from dataclasses import dataclass, field

PROMPT = re.compile(r"(n\d|client|)[#$] (.*?)(?: +# (.*))?")
HIDDEN = re.compile(r"<!-- (.*) -->")
# These only look, so they can be repeated until the cluster has caught up.
LOOKS = re.compile(r"dunlin (ps|status|nodes|events|logs|why|volumes$)")
# What these print is a program's output, and not a report of dunlin.
PASSES_OUTPUT = re.compile(r"dunlin (--node \w+ )?(run(?! -d)|exec|lab exec) ")
FIGURE = re.compile(r"(?<![\w.])\d+(?:[.,]\d+)*(?: ?(?:ms|s|[KMG]iB|[BKMG])\b)?")


@dataclass
class Step:
    line: int
    host: str
    command: str
    comment: str
    output: list = field(default_factory=list)

    @property
    def code(self):
        named = re.search(r"exit code (\d+)", self.comment)
        return int(named[1]) if named else 0

    @property
    def is_repeated(self):
        return self.comment.startswith("once ") or LOOKS.match(self.command)

    def normalized(self, line):
        if self.command.startswith("dunlin ") and (self.code or not PASSES_OUTPUT.match(self.command)):
            line = re.sub(r"\bn3\b", "n2", FIGURE.sub("0", line))
            line = re.sub(r"\((demand|hybrid|precopy)\)", "(mode)", line)
        return " ".join(line.split())

    def complaint(self, code, said):
        """How a result differs from the page, or None."""
        if code != self.code:
            return f"the exit code is {code}, and not {self.code}"
        lines = [self.normalized(line) for line in said.splitlines()]
        for shown in self.output:
            if shown.strip() == "…":
                continue
            pattern = ".*".join(re.escape(part.strip()) for part in self.normalized(shown).split("…"))
            found = next((line for line in lines if re.fullmatch(pattern, line)), None)
            if found is None:
                return f"the output lacks {shown!r}"
            lines.remove(found)
        return None


def steps(text):
    found, step, is_skipped = [], None, False
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        if hidden := HIDDEN.fullmatch(line):
            is_skipped = hidden[1].startswith("not run: ")
            line = f"    {hidden[1]}" if PROMPT.fullmatch(hidden[1]) else ""
        if not line.startswith("    "):
            step, is_skipped = None, is_skipped and not line
        elif is_skipped:
            continue
        elif prompt := PROMPT.fullmatch(line[4:]):
            step = Step(number, prompt[1], prompt[2], prompt[3] or "")
            while step.command.endswith("\\") or ("<<'END'" in step.command and not step.command.endswith("\nEND")):
                step.command += "\n" + next(lines)[1][4:]
            found.append(step)
        elif step:
            step.output.append(line[4:])
        else:
            raise ValueError(f"line {number} is neither a command nor its output")
    return found
