import java.net.URI;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.Vector;
import java.util.function.Supplier;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.exceptions.JedisException;
import site.ycsb.ByteIterator;
import site.ycsb.DB;
import site.ycsb.Status;
import site.ycsb.StringByteIterator;

/**
 * A YCSB binding with the data layout of YCSB's own Redis binding: each record is a hash, and one
 * sorted set lists all keys. It also checks that every record is complete.
 */
@SuppressWarnings("deprecation") // YCSB sends HMSET and ZRANGEBYSCORE.
public class RedisBinding extends DB {
  private static final String INDEX = "_indices";
  private static final int TIMEOUT_MILLIS = 60_000;

  private Jedis redis;
  private int fieldCount;

  @Override
  public void init() {
    redis = new Jedis(URI.create(getProperties().getProperty("redis.url")), TIMEOUT_MILLIS);
    fieldCount = Integer.parseInt(getProperties().getProperty("fieldcount", "10"));
  }

  @Override
  public void cleanup() {
    redis.close();
  }

  @Override
  public Status read(String table, String key, Set<String> fields, Map<String, ByteIterator> out) {
    return attempt(() -> {
      StringByteIterator.putAllAsByteIterators(out, redis.hgetAll(key));
      return out.size() == fieldCount ? Status.OK : Status.UNEXPECTED_STATE;
    });
  }

  @Override
  public Status scan(String table, String first, int count, Set<String> fields,
      Vector<HashMap<String, ByteIterator>> out) {
    return attempt(() -> {
      for (String key : redis.zrangeByScore(INDEX, first.hashCode(), Double.MAX_VALUE, 0, count)) {
        out.add(new HashMap<>());
        Status status = read(table, key, fields, out.lastElement());
        if (!status.isOk()) {
          return status;
        }
      }
      return out.isEmpty() ? Status.NOT_FOUND : Status.OK;
    });
  }

  @Override
  public Status update(String table, String key, Map<String, ByteIterator> values) {
    return attempt(() -> {
      redis.hmset(key, StringByteIterator.getStringMap(values));
      return Status.OK;
    });
  }

  @Override
  public Status insert(String table, String key, Map<String, ByteIterator> values) {
    return attempt(() -> {
      redis.hmset(key, StringByteIterator.getStringMap(values));
      redis.zadd(INDEX, key.hashCode(), key);
      return Status.OK;
    });
  }

  @Override
  public Status delete(String table, String key) {
    return Status.NOT_IMPLEMENTED; // No core workload deletes.
  }

  private static Status attempt(Supplier<Status> operation) {
    try {
      return operation.get();
    } catch (JedisException error) {
      System.err.println(error.getMessage());
      return Status.ERROR;
    }
  }
}
