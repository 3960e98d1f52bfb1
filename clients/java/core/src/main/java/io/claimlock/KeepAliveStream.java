package io.claimlock;

import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.KeepAliveRequest;
import io.claimlock.v1.KeepAliveResponse;
import io.claimlock.v1.LeaseRef;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/** One KeepAlive RPC. Runs on the {@link KeepAlive} thread. */
final class KeepAliveStream extends ClientCall.Listener<KeepAliveResponse> {
  private record Pending(Consumer<KeepAliveResponse> callback, Future<?> timeout) {}

  /** The leases that the server may associate with this stream. */
  final Set<Renewer> renewers = new HashSet<>();

  private final KeepAlive owner;
  private final Channels source;
  private final ManagedChannel channel;
  private final ClientCall<KeepAliveRequest, KeepAliveResponse> call;
  private final Map<Long, Pending> pending = new HashMap<>();
  private final List<Runnable> onAccepted = new ArrayList<>();
  private Future<?> timer;
  private long lastRequestId;
  private boolean isAccepted;
  private boolean hasRenewed;
  private boolean hasEnded;

  KeepAliveStream(KeepAlive owner) {
    this.owner = owner;
    source = owner.rpc.channels.renewals();
    channel = source.get();
    var options = CallOptions.DEFAULT.withExecutor(owner);
    call =
        owner
            .rpc
            .withMetadata(channel, true)
            .newCall(CoordinationServiceGrpc.getKeepAliveMethod(), options);
    timer = owner.schedule(this::onTimeout, Rpc.ATTEMPT_TIMEOUT);
    call.start(this, new Metadata());
    call.request(1);
  }

  boolean isAccepted() {
    return isAccepted;
  }

  void whenAccepted(Runnable action) {
    onAccepted.add(action);
  }

  /** Sends a renewal. After a timeout, the callback gets an empty response, and may get another. */
  void send(KeepAliveRequest request, long timeout, Consumer<KeepAliveResponse> callback) {
    Runnable onTimeout =
        () -> {
          onTimeout();
          callback.accept(KeepAliveResponse.getDefaultInstance());
        };
    pending.put(++lastRequestId, new Pending(callback, owner.schedule(onTimeout, timeout)));
    call.sendMessage(request.toBuilder().setRequestId(lastRequestId).build());
  }

  /** Lets the server forget a lease that is no longer renewed. */
  void detach(Renewer renewer) {
    renewers.remove(renewer);
    if (!hasEnded) {
      var request = KeepAliveRequest.newBuilder().setLeaseRef(renewer.request.getLeaseRef());
      call.sendMessage(request.setRequestId(++lastRequestId).setDetach(true).build());
    }
  }

  @Override
  public void onHeaders(Metadata headers) {
    isAccepted = true;
    if (owner.isCurrent(this)) {
      timer.cancel(false);
    }
    onAccepted.forEach(Runnable::run);
    onAccepted.clear();
  }

  @Override
  public void onMessage(KeepAliveResponse response) {
    if (hasEnded) {
      return;
    }
    call.request(1);
    hasRenewed |= response.hasRenewed();
    Pending request = pending.remove(response.getRequestId());
    if (request != null) {
      request.timeout.cancel(false);
      request.callback.accept(response);
    }
    if (response.hasDraining()) {
      end(false);
      // The server ends the stream next. Cancelling it would make its span an error.
      timer = owner.schedule(this::cancel, Rpc.ATTEMPT_TIMEOUT);
    } else if (response.hasLost() && response.getRequestId() == 0) {
      renewers.stream()
          .filter(renewer -> isSame(renewer.request.getLeaseRef(), response.getLeaseRef()))
          .forEach(renewer -> renewer.onLost(response));
    }
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    if (hasEnded) {
      timer.cancel(false);
      return;
    }
    CallException failure = CallException.from(status, trailers, false);
    Rpc.report(source, channel, failure);
    boolean keepsLeases =
        failure.reason().equals("DRAINING")
            || failure.reason().equals("CREDENTIAL_INVALID")
            || (!isAccepted && failure.isRejection());
    end(!keepsLeases);
  }

  private void onTimeout() {
    if (owner.isCurrent(this)) {
      source.reportUnresponsive(channel);
      owner.retire(this, hasRenewed);
      timer.cancel(false);
      // Cancelling would end the end-on-close leases, so give them time to move.
      timer = owner.schedule(this::cancel, Renewer.SERVER_PING_TIMEOUT);
    }
  }

  private void cancel() {
    call.cancel("replaced by another stream", null);
    if (!hasEnded) {
      end(true);
    }
  }

  private void end(boolean mayHaveEndedLeases) {
    hasEnded = true;
    timer.cancel(false);
    owner.retire(this, hasRenewed);
    pending.values().forEach(request -> request.timeout.cancel(false));
    renewers.forEach(renewer -> renewer.onStreamEnd(this, mayHaveEndedLeases));
  }

  /** Ignores the tenant, which the server fills in. */
  private static boolean isSame(LeaseRef a, LeaseRef b) {
    return a.getLock().equals(b.getLock()) && a.getClaim().equals(b.getClaim());
  }
}
