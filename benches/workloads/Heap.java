// Heap MIB: keeps so much in blocks of 8,000 bytes, half of them random and half of them text. It answers one word for each
// connection to the unix socket `door`: "change" rewrites 1 % of the blocks, "digest" sums all of them up, and any other does nothing.
import java.net.*;
import java.nio.ByteBuffer;
import java.nio.channels.*;
import java.util.*;
import java.util.zip.CRC32;

public class Heap {
    public static void main(String[] words) throws Exception {
        SplittableRandom random = new SplittableRandom(1);
        byte[][] blocks = new byte[(int) ((Long.parseLong(words[0]) << 20) / 8000)][];
        for (int at = 0; at < blocks.length; at++) {
            blocks[at] = Arrays.copyOf(("{\"user\": " + at + ", \"state\": \"active\"}, ").repeat(250).getBytes(), 8000);
            if (at % 2 == 1) random.nextBytes(blocks[at]);
        }
        ServerSocketChannel door = ServerSocketChannel.open(StandardProtocolFamily.UNIX).bind(UnixDomainSocketAddress.of("door"));
        while (true) {
            try (SocketChannel client = door.accept()) {
                String word = new Scanner(client).next();
                CRC32 sum = new CRC32();
                if (word.equals("change")) for (int at = 1; at < blocks.length; at += 100) random.nextBytes(blocks[at]);
                if (word.equals("digest")) for (byte[] block : blocks) sum.update(block);
                client.write(ByteBuffer.wrap((sum.getValue() + "\n").getBytes()));
            }
        }
    }
}
