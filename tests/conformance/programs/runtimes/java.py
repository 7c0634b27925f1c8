# A Java program with threads.
#
# expect: moves
# needs: a JDK
import os, shutil
from state import absent

if not shutil.which("java"):
    absent("no java")
open("Main.java", "w").write("""
import java.util.*;
import java.util.concurrent.*;
public class Main {
    public static void main(String[] a) throws Exception {
        var pool = Executors.newFixedThreadPool(2, r -> { var t = new Thread(r); t.setDaemon(true); return t; });
        for (long n = 1;; n++) {
            final long m = n;
            var sums = new ArrayList<Future<Long>>();
            for (int i = 0; i < 4; i++) sums.add(pool.submit(() -> { long s = 0; for (long k = 0; k <= m; k++) s += k; return s; }));
            boolean right = true;
            for (var s : sums) right &= s.get() == m * (m + 1) / 2;
            System.out.println(right ? "ok" : "WRONG: " + n);
            Thread.sleep(50);
        }
    }
}
""")
os.execvp("java", ["java", "-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "Main.java"])
