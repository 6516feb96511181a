import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;

/** Threads that acquire, hold and release locks until they are stopped. The protocol is described in src/harness/program.rs. */
final class Load {
    private final String key;
    private final boolean newKeys;
    private final long hold;
    private final AtomicLong grants = new AtomicLong();
    private final Queue<long[]> samples = new ConcurrentLinkedQueue<>();
    private final List<Thread> threads = new ArrayList<>();
    private volatile boolean stopped;

    private Load(String name, JsonNode request) throws Exception {
        key = request.get("key").asText();
        newKeys = request.get("new_keys").asBoolean();
        hold = request.get("hold_ns").asLong();
        for (int number = 0; number < request.get("clients").asInt(); number++) {
            Peer.Acquire client = Peer.connect(name, request.get("url").asText());
            client.acquire(key + "-" + number).release();
            for (int count = 0; count < request.get("tasks").asInt(); count++) {
                int task = threads.size();
                threads.add(new Thread(() -> work(task, client)));
            }
        }
    }

    private void work(int task, Peer.Acquire client) {
        try {
            while (!stopped) {
                takeTurn(task, client);
            }
        } catch (Throwable error) {
            fail(error);
        }
    }

    private void takeTurn(int task, Peer.Acquire client) throws Exception {
        // With slashes, Curator would spend requests on each level of the path.
        String name = newKeys ? key + "-order-" + HexFormat.of().toHexDigits(ThreadLocalRandom.current().nextLong()) : key;
        long requested = System.nanoTime();
        Peer.Release release = client.acquire(name);
        long acquired = System.nanoTime();
        grants.incrementAndGet();
        for (long left = hold; left > 0 && !stopped; left = acquired + hold - System.nanoTime()) {
            LockSupport.parkNanos(Math.min(left, 1_000_000_000));
        }
        long releaseStarted = System.nanoTime();
        release.release();
        samples.add(new long[] {task, requested, acquired, releaseStarted, System.nanoTime()});
    }

    private Queue<long[]> stop() throws Exception {
        stopped = true;
        for (Thread thread : threads) {
            thread.join();
        }
        for (AutoCloseable client : Peer.OPENED) {
            client.close();
        }
        Peer.OPENED.clear();
        return samples;
    }

    /** Ends the process, which the threads of a client would keep alive. */
    private static void fail(Throwable error) {
        error.printStackTrace();
        System.exit(1);
    }

    static void serve(String name) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> fail(error));
        // Keep the logs of libraries out of the replies.
        PrintStream replies = System.out;
        System.setOut(System.err);
        ObjectMapper json = new ObjectMapper();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        Load current = null;
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode request = json.readTree(line);
            Object reply = switch (request.get("do").asText()) {
                case "start" -> {
                    current = new Load(name, request);
                    current.threads.forEach(Thread::start);
                    yield null;
                }
                case "count" -> current.grants.get();
                case "stop" -> current.stop();
                default -> throw new IllegalArgumentException("unknown request " + line);
            };
            replies.println(json.writeValueAsString(reply));
            replies.flush();
        }
    }
}
