import java.nio.file.*;
import java.util.Arrays;
import org.openapitools.client.*;
import org.openapitools.client.api.DefaultApi;
import org.openapitools.client.model.*;

class PutGet {
    public static void main(String[] arguments) throws Exception {
        ApiClient client = new ApiClient().setBasePath(System.getenv("ATOLL_HTTP"));
        client.setBearerToken(System.getenv("TOKEN"));
        DefaultApi api = new DefaultApi(client);
        byte[] expected = new byte[256];
        for (int value = 0; value < 256; value++) expected[value] = (byte) value;
        Path file = Files.write(Files.createTempFile("atoll", ""), expected);
        WriteResult written = api.put("default", "java/ä", file.toFile()).w("all").execute();
        check(written.getReceipt().getReplicas().size() == 3, written);
        Path read = api.read("default", "java/ä").execute().toPath();
        boolean same = Arrays.equals(Files.readAllBytes(read), expected);
        Files.delete(file);
        Files.delete(read);
        check(same, "the value read differs from the value written");

        Batch batch = Batch.fromJson("{\"get\": [\"java/ä\"]}");
        ReadResult found = api.many("default", batch).execute().getFound().get(0).getReadResult();
        check(Arrays.equals(found.getValues().get(0).getBase64(), expected), found);
        Operation increment = new Operation().increment(new Increment(7L));
        WriteResult sum = api.change("bank", "ann", increment).execute();
        check(sum.getSum().getLong() == 7, sum);
        sum = api.change("hits", "home", increment).via("n2").execute();
        check(sum.getReceipt().getCoordinator().equals("n2"), sum);
        batch = Batch.fromJson("{\"get\": [\"home\", \"absent\"]}");
        ReadResult hits = api.many("hits", batch).execute().getFound().get(0).getReadResult();
        check(hits.getValue().getLong() == 7, hits);
        Status status = api.status().execute();
        check(status.getNodes().get(2).getStatus().getPeers().size() == 2, status);
        check(api.explain("default", "a").execute().getSettings().getN() == 3, "explain");
        check(api.gateways().execute().getGateways().size() == 1, "gateways");
        moreResources(api);
        try {
            String overdraft = "{\"changes\": [{\"key\": \"ann\", \"if-at-least\": 8}]}";
            check(false, api.transact("bank", Transaction.fromJson(overdraft)).execute());
        } catch (ApiException error) {
            Problem problem = Problem.fromJson(error.getResponseBody());
            check(problem.getEffect() == Problem.EffectEnum.NOT_APPLIED, problem);
            check(problem.getEntry().getIndex() == 0, problem);
        }
    }

    /** Each call fails if the generated model cannot parse the response. */
    static void moreResources(DefaultApi api) throws Exception {
        BucketSettings sorted = BucketSettings.fromJson("{\"kind\": \"strong\", \"sorted\": true}");
        api.createBucket("logs", sorted).execute();
        api.alterBucket("hits", BucketSettings.fromJson("{\"properties\": {\"r\": \"all\"}}")).execute();
        api.buckets().execute();
        String id = api.showBucket("logs").execute().getId();
        api.ring().execute();
        api.keys("bank").execute();
        api.explain("bank", "ann").execute();
        api.snapshot("bank", Snapshot.fromJson("{\"keys\": [{\"key\": \"ann\"}, {\"key\": \"bob\"}]}")).execute();
        api.transact("bank", Transaction.fromJson("{\"changes\": [{\"key\": \"bob\", \"increment\": 1}]}")).execute();
        api.createBucket("rows", BucketSettings.fromJson("{\"kind\": \"lww\", \"sorted\": true}")).execute();
        api.rowBatch("rows", "rows", RowBatch.fromJson("{\"change\": [{\"sort\": \"a\", \"put\": \"1\"}]}")).execute();
        api.rangeRead("rows", "rows").execute();
        api.rangeDelete("rows", "rows").prefix("a").execute();
        api.logAppend("logs", "log", new java.io.File("git_push.sh")).execute();
        api.logRead("logs", "log").execute();
        api.lockAcquire("bank", "lock").execute();
        api.lockShow("bank", "lock").execute();
        api.delete("default", "java/ä").execute();
        api.dropBucket("logs@" + id).execute();
    }

    static void check(boolean condition, Object actual) {
        if (!condition) throw new AssertionError(actual);
    }
}
