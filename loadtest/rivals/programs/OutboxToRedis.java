import io.debezium.embedded.Connect;
import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import java.io.FileInputStream;
import java.net.URI;
import java.util.*;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.source.SourceRecord;
import redis.clients.jedis.*;
import redis.clients.jedis.exceptions.JedisException;
import redis.clients.jedis.params.XAddParams;

/** Debezium's embedded engine sends outbox rows to Redis: OutboxToRedis PROPERTIES REDIS_URL STREAM_KEY */
public class OutboxToRedis {
    public static void main(String[] args) throws Exception {
        Properties settings = new Properties();
        settings.load(new FileInputStream(args[0]));
        JedisPool pool = new JedisPool(URI.create(args[1]), 1000);
        var engine = DebeziumEngine.create(Connect.class).using(settings).notifying((records, committer) -> {
            while (!send(pool, args[2], records)) Thread.sleep(100);
            for (var record : records) committer.markProcessed(record);
            committer.markBatchFinished();
        }).build();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            try {
                engine.close();
            } catch (Exception error) {
                error.printStackTrace();
            }
        }));
        engine.run();
    }

    /** Sends a batch as one pipeline. Returns whether Redis has confirmed all of it. */
    static boolean send(JedisPool pool, String key, List<ChangeEvent<SourceRecord, SourceRecord>> records) {
        try (Jedis redis = pool.getResource()) {
            Pipeline pipeline = redis.pipelined();
            List<Response<StreamEntryID>> replies = new ArrayList<>();
            for (var record : records) {
                if (!(record.value().value() instanceof Struct change) || change.schema().field("after") == null) continue;
                Struct row = change.getStruct("after");
                var entry = Map.of(
                    "id", row.getString("event_id"), "subject", row.getString("channel"), "data", row.getString("data"));
                replies.add(pipeline.xadd(key, entry, XAddParams.xAddParams()));
            }
            pipeline.sync();
            replies.forEach(Response::get);
            return true;
        } catch (JedisException error) {
            System.err.println(error);
            return false;
        }
    }
}
