import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Lets dlock-bench measure the locks of Java clients. Usage: {@code Peer NAME [URL]}.
 *
 * <p>The protocol is described in support/bench/src/protocol.rs. Without a URL, see {@link Load}.
 */
public final class Peer {
    interface Release {
        void release() throws Exception;
    }

    interface Acquire {
        Release acquire(String key) throws Exception;
    }

    /** The clients to close at the end of a load. */
    static final List<AutoCloseable> OPENED = new ArrayList<>();

    static Acquire connect(String name, String url) throws Exception {
        return switch (name) {
            case "redisson" -> redisson(url);
            case "curator" -> curator(url);
            case "amazon" -> Amazon.connect(url);
            default -> throw new IllegalArgumentException("there is no lock " + name);
        };
    }

    static Acquire redisson(String url) {
        Config config = new Config();
        // By default, each client has 32 threads and 24 idle connections, which would slow down many clients on a few cores.
        config.setNettyThreads(Runtime.getRuntime().availableProcessors());
        config.useSingleServer().setAddress(url).setConnectionMinimumIdleSize(2);
        RedissonClient client = Redisson.create(config);
        OPENED.add(client::shutdown);
        return key -> {
            RLock lock = client.getLock(key);
            lock.lock();
            return lock::unlock;
        };
    }

    static Acquire curator(String url) throws Exception {
        String address = url.split("://")[1].split("/")[0];
        CuratorFramework client = CuratorFrameworkFactory.newClient(address, new ExponentialBackoffRetry(100, 3));
        OPENED.add(client);
        client.start();
        client.blockUntilConnected();
        return key -> {
            InterProcessMutex lock = new InterProcessMutex(client, "/curator-" + key);
            lock.acquire();
            return lock::release;
        };
    }

    /** Runs the threads of one round and returns their samples. */
    static Map<String, Object> runWorkload(Acquire acquire, JsonNode request) throws Exception {
        JsonNode workload = request.get("workload");
        long from = request.get("from").asLong();
        long until = request.get("until").asLong();
        long work = workload.get("work_us").asLong();
        List<long[]> allSamples = new ArrayList<>();
        List<String> errors = new ArrayList<>();
        List<Thread> threads = new ArrayList<>();
        for (int number = 0; number < workload.get("tasks").asInt(); number++) {
            int task = number;
            String key = request.get("key").asText() + (workload.get("keys").asText().equals("one") ? "" : "-" + task);
            Thread thread = new Thread(() -> {
                List<long[]> samples = new ArrayList<>();
                try {
                    Thread.sleep(Math.max(0, (from - System.nanoTime()) / 1_000_000));
                    long requested = System.nanoTime();
                    while (requested < until) {
                        Release release = acquire.acquire(key);
                        long acquired = System.nanoTime();
                        if (work > 0) {
                            Thread.sleep(work / 1_000, (int) (work % 1_000) * 1_000);
                        }
                        long releaseStarted = System.nanoTime();
                        release.release();
                        long released = System.nanoTime();
                        samples.add(new long[] {task, requested, acquired, releaseStarted, released});
                        requested = released;
                    }
                } catch (Exception error) {
                    synchronized (errors) {
                        errors.add(error.toString());
                    }
                }
                synchronized (allSamples) {
                    allSamples.addAll(samples);
                }
            });
            threads.add(thread);
            thread.start();
        }
        for (Thread thread : threads) {
            thread.join();
        }
        return errors.isEmpty() ? Map.of("turns", allSamples) : Map.of("error", errors.get(0));
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments.length == 1) {
            Load.serve(arguments[0]);
            System.exit(0);
        }
        Acquire acquire = connect(arguments[0], arguments[1]);
        ObjectMapper json = new ObjectMapper();
        System.out.println("{}");
        System.out.flush();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode request = json.readTree(line);
            String what = request.get("do").asText();
            Object response = what.equals("turns")
                    ? runWorkload(acquire, request)
                    : Map.of("error", arguments[0] + " does not support " + what);
            System.out.println(json.writeValueAsString(response));
            System.out.flush();
        }
        System.exit(0);
    }
}
