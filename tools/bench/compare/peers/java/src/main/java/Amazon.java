import com.amazonaws.services.dynamodbv2.AcquireLockOptions;
import com.amazonaws.services.dynamodbv2.AmazonDynamoDBLockClient;
import com.amazonaws.services.dynamodbv2.AmazonDynamoDBLockClientOptions;
import com.amazonaws.services.dynamodbv2.CreateDynamoDBTableOptions;
import com.amazonaws.services.dynamodbv2.LockItem;
import java.net.URI;
import java.util.concurrent.TimeUnit;
import software.amazon.awssdk.auth.credentials.AwsBasicCredentials;
import software.amazon.awssdk.auth.credentials.StaticCredentialsProvider;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.dynamodb.DynamoDbClient;
import software.amazon.awssdk.services.dynamodb.model.ProvisionedThroughput;
import software.amazon.awssdk.services.dynamodb.model.ResourceInUseException;

/** Amazon's lock client for DynamoDB, with the TTL and the renewals of dlock. A waiter polls once per second, which is the default. */
final class Amazon {
    private static final String TABLE = "bench_amazon";
    /** The meter of capacity units identifies an item by this attribute. */
    private static final String KEY = "lock_key";

    static Peer.Acquire connect(String url) {
        DynamoDbClient dynamo = DynamoDbClient.builder()
                .endpointOverride(URI.create(url.split("endpoint=")[1].split("&")[0]))
                .region(Region.US_EAST_1)
                .credentialsProvider(StaticCredentialsProvider.create(AwsBasicCredentials.create("test", "secret")))
                .build();
        createTable(dynamo);
        AmazonDynamoDBLockClient client = new AmazonDynamoDBLockClient(AmazonDynamoDBLockClientOptions.builder(dynamo, TABLE)
                .withPartitionKeyName(KEY)
                .withTimeUnit(TimeUnit.SECONDS)
                .withLeaseDuration(30L)
                .withHeartbeatPeriod(10L)
                .withCreateHeartbeatBackgroundThread(true)
                .build());
        Peer.OPENED.add(client);
        Peer.OPENED.add(dynamo);
        return key -> {
            LockItem lock = client.acquireLock(AcquireLockOptions.builder(key)
                    .withTimeUnit(TimeUnit.HOURS)
                    .withAdditionalTimeToWaitForLock(1L)
                    .build());
            return () -> {
                if (!client.releaseLock(lock)) {
                    throw new IllegalStateException("the lock " + key + " was lost");
                }
            };
        };
    }

    private static void createTable(DynamoDbClient dynamo) {
        ProvisionedThroughput ample =
                ProvisionedThroughput.builder().readCapacityUnits(40_000L).writeCapacityUnits(40_000L).build();
        try {
            AmazonDynamoDBLockClient.createLockTableInDynamoDB(
                    CreateDynamoDBTableOptions.builder(dynamo, ample, TABLE).withPartitionKeyName(KEY).build());
        } catch (ResourceInUseException exists) {
            // An earlier client has created the table.
        }
    }
}
