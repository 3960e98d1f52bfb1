package io.claimlock;

import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.KeepAliveRequest;
import io.claimlock.v1.KeepAliveResponse;
import io.claimlock.v1.LeaseRef;
import io.claimlock.v1.RenewClaimRequest;
import io.claimlock.v1.RenewLockRequest;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.stub.StreamObserver;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * The thread that renews a client's leases, and the stream that they share. Renewals never block,
 * so one thread serves any number of leases, and their state needs no locks.
 */
final class KeepAlive implements Executor {
  final Rpc rpc;
  private final ScheduledExecutorService thread = Session.timer("claimlock-keep-alive");
  private KeepAliveStream current;
  private int failures;
  private long reopenAt;

  KeepAlive(Rpc rpc) {
    this.rpc = rpc;
  }

  @Override
  public void execute(Runnable task) {
    thread.execute(Background.detach(task));
  }

  Future<?> schedule(Runnable task, long delay) {
    return thread.schedule(Background.detach(task), delay, NANOSECONDS);
  }

  /** The shared stream, opened if necessary. Null while backing off after failures. */
  KeepAliveStream open() {
    if (current == null && now() >= reopenAt) {
      current = new KeepAliveStream(this);
    }
    return current;
  }

  boolean isCurrent(KeepAliveStream stream) {
    return stream == current;
  }

  /** Stops using a stream. Backs off if it never renewed a lease. */
  void retire(KeepAliveStream stream, boolean hasRenewed) {
    if (stream == current) {
      current = null;
      failures = hasRenewed ? 0 : failures + 1;
      reopenAt = hasRenewed ? 0 : now() + Durations.backoff(failures, 2 * Durations.SECOND);
    }
  }

  /** Makes one attempt with a unary RPC, and reports it like a response on the stream. */
  void renewUnary(KeepAliveRequest request, Consumer<KeepAliveResponse> callback) {
    Channels source = rpc.forUnaryRenewal();
    ManagedChannel channel = source.get();
    Consumer<CallException> report = failure -> Rpc.report(source, channel, failure);
    var stub =
        CoordinationServiceGrpc.newStub(rpc.withMetadata(channel, false))
            .withDeadlineAfter(Rpc.ATTEMPT_TIMEOUT, NANOSECONDS)
            .withExecutor(this);
    LeaseRef ref = request.getLeaseRef();
    var result = KeepAliveResponse.newBuilder();
    if (ref.hasLock()) {
      var renewal =
          RenewLockRequest.newBuilder()
              .setTenant(ref.getTenant())
              .setResource(ref.getLock().getResource())
              .setLockToken(ref.getLock().getLockToken());
      stub.renewLock(
          renewal.build(),
          observer(
              report,
              callback,
              r ->
                  r.hasRenewed()
                      ? result.setRenewed(r.getRenewed())
                      : r.hasLost() ? result.setLost(r.getLost()) : result));
    } else {
      stub.renewClaim(
          claimRenewal(ref).build(),
          observer(
              report,
              callback,
              r ->
                  r.hasRenewed()
                      ? result.setRenewed(r.getRenewed())
                      : r.hasLost() ? result.setLost(r.getLost()) : result));
    }
  }

  static RenewClaimRequest.Builder claimRenewal(LeaseRef ref) {
    return RenewClaimRequest.newBuilder()
        .setTenant(ref.getTenant())
        .setScope(ref.getClaim().getScope())
        .setKey(ref.getClaim().getKey())
        .setClaimToken(ref.getClaim().getClaimToken());
  }

  void close() {
    thread.shutdownNow();
  }

  private <R> StreamObserver<R> observer(
      Consumer<CallException> report,
      Consumer<KeepAliveResponse> callback,
      Function<R, KeepAliveResponse.Builder> convert) {
    return new StreamObserver<>() {
      @Override
      public void onNext(R response) {
        callback.accept(convert.apply(response).build());
      }

      @Override
      public void onError(Throwable error) {
        Status status = Status.fromThrowable(error);
        report.accept(CallException.from(status, Status.trailersFromThrowable(error), false));
        callback.accept(KeepAliveResponse.getDefaultInstance());
      }

      @Override
      public void onCompleted() {}
    };
  }
}
