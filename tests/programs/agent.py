"""agent.py DIR NAME: executes the commands in DIR/NAME.commands, one a line, and writes the result of each to
DIR/NAME.answers. It keeps neither file open in between. fork_agent(NAME) forks a child that reads its own commands."""
import ctypes, hashlib, mmap, os, random, signal, socket, subprocess, sys, time


def execute(directory, name):
    done = 0
    while True:
        try:
            with open(f"{directory}/{name}.commands") as commands:
                lines = commands.read().split("\n")[:-1]
        except FileNotFoundError:
            lines = []
        for command in lines[done:]:
            done += 1
            try:
                try:
                    answer = repr(eval(command, globals()))
                except SyntaxError:
                    exec(command, globals())
                    answer = "done"
            except Exception as error:
                answer = f"{type(error).__name__}: {error}"
            with open(f"{directory}/{name}.answers", "a") as answers:
                answers.write(answer + "\n")
        time.sleep(0.005)


def fork_agent(name):
    pid = os.fork()
    if not pid:
        execute(sys.argv[1], name)
    return pid


def fork_leaving(code):
    pid = os.fork()
    if not pid:
        os._exit(code)
    return pid


if __name__ == "__main__":
    execute(sys.argv[1], sys.argv[2])
