package io.claimlock;

import static io.claimlock.Durations.SECOND;

import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.WatchLockRequest;
import java.util.Optional;
import java.util.function.Consumer;

/** Follows a lock's exclusive holder with long polls. */
final class Watch {
  private final Session session;
  private final WatchLockRequest.Builder request;
  private boolean hasState;

  Watch(Session session, String name) {
    this.session = session;
    request =
        WatchLockRequest.newBuilder().setTenant(session.tenant).setResource(Names.ofLock(name));
  }

  Optional<Leader> poll(long wait) {
    var method = CoordinationServiceGrpc.getWatchLockMethod();
    Rpc rpc = session.rpc;
    var call = rpc.new Call<>(method, left -> request.setWait(left).build(), rpc.callTimeout);
    call.failsOnOutage = true;
    var response = call.send(wait, false);
    var leader =
        new Leader(response.getHolder().getHolder(), response.getHolder().getFencingToken());
    return response.hasHolder() ? Optional.of(leader) : Optional.empty();
  }

  Optional<Leader> next(Consumer<Throwable> onError) {
    for (int failures = 0; ; ) {
      try {
        Optional<Leader> leader = poll(hasState && failures == 0 ? 15 * SECOND : 0);
        long token = leader.map(Leader::fencingToken).orElse(0L);
        if (!hasState || token != request.getKnownFencingToken()) {
          hasState = true;
          request.setKnownFencingToken(token);
          return leader;
        }
        failures = 0;
      } catch (CallException e) {
        if (e.isFatal()) {
          throw e;
        }
        onError.accept(e);
        failures++;
      }
      session.pause(Math.max(SECOND / 10, Durations.backoff(failures, SECOND)));
    }
  }
}
