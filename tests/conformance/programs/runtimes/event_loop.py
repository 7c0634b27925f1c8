# An asyncio program with tasks, a server and a child.
#
# expect: moves
# with: tree
import asyncio
from state import same, turn


async def main():
    async def answer(reader, writer):
        while line := await reader.readline():
            writer.write(line.upper())

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    child = await asyncio.create_subprocess_exec("cat", stdin=-1, stdout=-1)
    while number := turn():
        writer.write(b"line %d\n" % number)
        child.stdin.write(b"%d\n" % number)
        same("the server's answer", await asyncio.wait_for(reader.readline(), 20), b"LINE %d\n" % number)
        same("the child's answer", await asyncio.wait_for(child.stdout.readline(), 20), b"%d\n" % number)


asyncio.run(main())
