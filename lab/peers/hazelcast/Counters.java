import com.hazelcast.client.HazelcastClient;
import com.hazelcast.client.config.ClientConfig;
import com.hazelcast.config.Config;
import com.hazelcast.config.InMemoryFormat;
import com.hazelcast.core.Hazelcast;
import com.hazelcast.map.EntryProcessor;
import com.hazelcast.map.IMap;
import com.hazelcast.nio.ObjectDataInput;
import com.hazelcast.nio.ObjectDataOutput;
import com.hazelcast.nio.serialization.IdentifiedDataSerializable;
import java.util.Arrays;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;

/**
 * Counters in a Hazelcast map without backups, for comparison with keyed actors. An entry processor increments them.
 *
 * <pre>
 * Counters server PORT           the only member, which hosts all keys
 * Counters client PORT SECONDS   a client, which first warms up both JVMs for SECONDS
 * </pre>
 */
public class Counters {
    static final String HOST = "127.0.0.1", MAP = "counter";
    static final int TASKS = 64, CALLS = 128_000, SERIAL = 5_000, FACTORY = 1;
    static final String[] KEYS = IntStream.range(0, 1_000).mapToObj("user-%010d"::formatted).toArray(String[]::new);
    static final Increment INCREMENT = new Increment();

    static class Increment implements EntryProcessor<String, Long, Long>, IdentifiedDataSerializable {
        @Override public Long process(Map.Entry<String, Long> entry) {
            Long count = entry.getValue() == null ? 1 : entry.getValue() + 1;
            entry.setValue(count);
            return count;
        }
        @Override public EntryProcessor<String, Long, Long> getBackupProcessor() { return null; }
        @Override public int getFactoryId() { return FACTORY; }
        @Override public int getClassId() { return 1; }
        @Override public void writeData(ObjectDataOutput out) {}
        @Override public void readData(ObjectDataInput in) {}
    }

    /** The median time of one call at a time, in microseconds. */
    static double serial(IMap<String, Long> map, int calls) {
        long[] times = new long[calls];
        for (int i = 0; i < calls; i++) {
            long start = System.nanoTime();
            if (map.executeOnKey(KEYS[i % KEYS.length], INCREMENT) <= 0) throw new AssertionError("not incremented");
            times[i] = System.nanoTime() - start;
        }
        Arrays.sort(times);
        return times[calls / 2] / 1e3;
    }

    /** Calls per second from concurrent tasks. */
    static double concurrent(IMap<String, Long> map, int calls) {
        long start = System.nanoTime();
        var tasks = new CompletableFuture<?>[TASKS];
        for (int i = 0; i < TASKS; i++) {
            task(map, i, calls, tasks[i] = new CompletableFuture<>());
        }
        CompletableFuture.allOf(tasks).join();
        return calls * 1e9 / (System.nanoTime() - start);
    }

    /** A task is a chain of calls. Each starts on the thread that got the previous answer, so no thread blocks. */
    static void task(IMap<String, Long> map, int i, int calls, CompletableFuture<?> done) {
        map.submitToKey(KEYS[i % KEYS.length], INCREMENT).whenCompleteAsync((count, error) -> {
            if (error != null || count <= 0) done.completeExceptionally(new AssertionError("not incremented", error));
            else if (i + TASKS < calls) task(map, i + TASKS, calls, done);
            else done.complete(null);
        }, Runnable::run);
    }

    static void server(int port) {
        var config = new Config().setProperty("hazelcast.phone.home.enabled", "false").setProperty("hazelcast.socket.bind.any", "false");
        config.getMetricsConfig().setEnabled(false);
        var network = config.getNetworkConfig().setPort(port).setPortAutoIncrement(false).setReuseAddress(true);
        network.getInterfaces().setEnabled(true).addInterface(HOST);
        network.getJoin().getMulticastConfig().setEnabled(false);
        network.getJoin().getAutoDetectionConfig().setEnabled(false);
        config.getSerializationConfig().addDataSerializableFactory(FACTORY, _ -> INCREMENT);
        config.getMapConfig(MAP).setBackupCount(0).setInMemoryFormat(InMemoryFormat.OBJECT).setStatisticsEnabled(false);
        Hazelcast.newHazelcastInstance(config);
        System.out.println("ready");
    }

    static void client(int port, int warmSeconds) {
        var config = new ClientConfig();
        config.getMetricsConfig().setEnabled(false);
        config.getNetworkConfig().addAddress(HOST + ":" + port).getAutoDetectionConfig().setEnabled(false);
        var client = HazelcastClient.newHazelcastClient(config);
        try {
            IMap<String, Long> map = client.getMap(MAP);
            for (long start = System.nanoTime(); System.nanoTime() - start < warmSeconds * 1e9; ) {
                concurrent(map, CALLS / 10);
                serial(map, SERIAL / 5);
            }
            serial(map, SERIAL);
            System.out.printf(Locale.ROOT, "hazelcast increment_p50_us %.2f%n", serial(map, SERIAL));
            System.out.printf(Locale.ROOT, "hazelcast increments_per_s %.2f%n", concurrent(map, CALLS));
        } finally {
            client.shutdown();
        }
    }

    static void main(String[] args) {
        int port = Integer.parseInt(args[1]);
        switch (args[0]) {
            case "server" -> server(port);
            case "client" -> client(port, Integer.parseInt(args[2]));
            default -> throw new IllegalArgumentException("unknown role " + args[0]);
        }
    }
}
