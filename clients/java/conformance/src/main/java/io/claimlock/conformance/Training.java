package io.claimlock.conformance;

import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.ClaimResponse;
import io.claimlock.v1.CompleteRequest;
import io.claimlock.v1.CompleteResponse;
import io.claimlock.v1.Completed;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;

/** Sends one order to a stub server, to load the classes for the JVM's class data archive. */
public final class Training extends CoordinationServiceGrpc.CoordinationServiceImplBase {
  public static void main(String[] args) throws IOException {
    var address = new InetSocketAddress(InetAddress.getLoopbackAddress(), 0);
    Server server =
        NettyServerBuilder.forAddress(address).addService(new Training()).build().start();
    String endpoint = "--claimlock.endpoint=http://localhost:" + server.getPort();
    try (var orders =
        Orders.start("0", endpoint, "--claimlock.tenant=", "--claimlock.call-timeout=2m")) {
      var url = URI.create(Orders.urlOf(orders) + "/orders").toURL();
      var connection = (HttpURLConnection) url.openConnection();
      connection.setRequestMethod("POST");
      connection.setRequestProperty("Idempotency-Key", "training");
      connection.getInputStream().close();
    } finally {
      server.shutdownNow();
    }
  }

  @Override
  public void claim(ClaimRequest request, StreamObserver<ClaimResponse> observer) {
    var response = ClaimResponse.newBuilder();
    response.getClaimedBuilder().getLeaseLeftBuilder().setSeconds(30);
    // The driver converts messages to JSON.
    Command.toJson(response.build());
    observer.onNext(response.build());
    observer.onCompleted();
  }

  @Override
  public void complete(CompleteRequest request, StreamObserver<CompleteResponse> observer) {
    observer.onNext(CompleteResponse.newBuilder().setCompleted(Completed.newBuilder()).build());
    observer.onCompleted();
  }
}
