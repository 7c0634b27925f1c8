// Store KEYS [PORT]: keeps 4,000 random bytes for each key. Its 200 threads answer the requests of store_client.py as redis does.
import java.io.*;
import java.net.*;
import java.util.*;
import java.util.concurrent.*;

public class Store {
    public static void main(String[] words) throws Exception {
        byte[][] values = new byte[Integer.parseInt(words[0])][4000];
        Arrays.stream(values).forEach(new SplittableRandom(1)::nextBytes);
        ThreadPoolExecutor pool = (ThreadPoolExecutor) Executors.newFixedThreadPool(200);
        pool.prestartAllCoreThreads();
        // Without a port, a file shows that the values are there.
        while (words.length == 1) {
            new File("keys-" + values.length).createNewFile();
            Thread.sleep(100);
        }
        try (ServerSocket listener = new ServerSocket(Integer.parseInt(words[1]), 256)) {
            while (true) {
                Socket client = listener.accept();
                pool.submit(() -> serve(client, values));
            }
        }
    }

    static Void serve(Socket client, byte[][] values) throws IOException {
        try (BufferedReader lines = new BufferedReader(new InputStreamReader(client.getInputStream()))) {
            for (String line; (line = lines.readLine()) != null; ) {
                String[] request = line.split(" ");
                int key = Integer.parseInt(request[1]);
                byte before = values[key][0];
                values[key] = values[key].clone();
                values[key][0] = Byte.parseByte(request[5]);
                client.getOutputStream().write(("*1\r\n:" + before + "\r\n").getBytes());
            }
        }
        return null;
    }
}
