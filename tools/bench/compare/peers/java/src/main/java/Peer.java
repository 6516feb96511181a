import java.util.ArrayList;
import java.util.List;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Lets dlock-bench measure the locks of Java clients. Usage: {@code Peer NAME}.
 *
 * <p>The protocol is described in src/harness/program.rs.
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

    public static void main(String[] arguments) throws Exception {
        Load.serve(arguments[0]);
        System.exit(0);
    }
}
