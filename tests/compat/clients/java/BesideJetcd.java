import com.google.protobuf.ByteString;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.api.PutRequest;
import io.etcd.jetcd.api.RequestOp;
import io.etcd.jetcd.api.TxnRequest;
import io.grpc.ManagedChannelBuilder;
import kvstore.v1.Task;
import kvstore.v1.TaskSubmitRequest;
import kvstore.v1.TasksGrpc;

/** Submits a task with a transaction that is made of jetcd's messages, and prints what jetcd's client then reads. */
void main(String[] endpoints) throws Exception {
  var key = ByteString.copyFromUtf8("language");
  var put = PutRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8("Java"));
  var request = TaskSubmitRequest.newBuilder()
      .addTasks(Task.newBuilder().setId("from-java"))
      .setTxn(TxnRequest.newBuilder().addSuccess(RequestOp.newBuilder().setRequestPut(put)));
  var channel = ManagedChannelBuilder.forTarget(endpoints[0]).usePlaintext().build();
  // Printing a message resolves its descriptors, which refer to jetcd's.
  IO.println(TasksGrpc.newBlockingStub(channel).submit(request.build()));
  channel.shutdownNow();
  try (var client = Client.builder().endpoints("http://" + endpoints[0]).build()) {
    IO.println(client.getKVClient().get(ByteSequence.from(key)).get().getKvs().get(0).getValue());
  }
  System.exit(0);
}
