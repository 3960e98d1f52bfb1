package io.claimlock;

import static io.claimlock.Durations.MILLISECOND;
import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.nanos;
import static io.claimlock.Durations.now;

import io.claimlock.v1.KeepAliveRequest;
import io.claimlock.v1.KeepAliveResponse;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Future;

/**
 * Renews one lease every third of its duration. Apart from the methods that start and stop it, it
 * runs on the {@link KeepAlive} thread.
 */
final class Renewer {
  private static final long DEFAULT_LEASE = 30 * SECOND;

  /** Shorter work needs no renewal. Longer work joins the stream, which reports a loss at once. */
  private static final long FIRST_RENEWAL = SECOND;

  /**
   * The server's pings can end a silent stream, and its end-on-close leases, soon after this time
   * since the last message. grpc-java cannot ping that often, so renewals serve as heartbeats.
   */
  static final long SERVER_PING_TIMEOUT = 4300 * MILLISECOND;

  /** A timeout replaces the shared stream, which one very short lease must not cause. */
  private static final long MIN_TIMEOUT = 250 * MILLISECOND;

  final LeaseClock clock;
  final KeepAliveRequest request;
  final long lease;
  private final KeepAlive keepAlive;
  private final long interval;
  private final long lockDelay;

  /** The streams that the server may associate with this lease. */
  private final Set<KeepAliveStream> streams = new HashSet<>();

  private volatile Future<?> timer;
  private volatile boolean isStopped;
  private volatile boolean isUnaryOnly;
  private volatile boolean wasOnStream;
  private long latestAttempt;
  private int failures;
  private long streamLimit = LeaseClock.NEVER;
  private boolean wasDisconnected;

  Renewer(Session session, KeepAliveRequest request, LeaseClock clock, long lockDelay) {
    this.keepAlive = session.keepAlive;
    this.request = request;
    this.clock = clock;
    this.lockDelay = lockDelay;
    lease = request.hasLease() ? nanos(request.getLease()) : DEFAULT_LEASE;
    long third = lease / 3;
    interval = Math.max(5 * MILLISECOND, request.getEndOnClose() ? Math.min(third, SECOND) : third);
  }

  void start() {
    long third = (clock.validUntil() - now()) / 3;
    renewIn(request.getEndOnClose() ? 0 : Math.min(third, FIRST_RENEWAL));
  }

  /** Like {@link #start}, but never joins the stream. */
  void startUnary() {
    isUnaryOnly = true;
    renewIn((clock.validUntil() - now()) / 3);
  }

  void stop() {
    clock.stop();
    stopRenewals();
  }

  /** Unlike {@link #stop}, leaves the clock running, so that the expiry is reported as a loss. */
  void stopRenewals() {
    isStopped = true;
    Future<?> scheduled = timer;
    if (scheduled != null) {
      scheduled.cancel(false);
    }
    if (wasOnStream) {
      keepAlive.execute(this::detach);
    }
  }

  synchronized void renewIn(long delay) {
    if (timer != null) {
      timer.cancel(false);
    }
    timer = isStopped ? null : keepAlive.schedule(this::renew, delay);
  }

  private void renew() {
    // An expired claim can still be renewed, which keeps others from repeating the running work.
    if (isStopped || (clock.loss() != null && request.getLeaseRef().hasLock())) {
      return;
    }
    long sentAt = now();
    latestAttempt = sentAt;
    long left = clock.validUntil() - sentAt;
    // Leave time for another attempt before the lease expires.
    long timeout = left > 0 ? Math.min(left / 2, Rpc.ATTEMPT_TIMEOUT) : Rpc.ATTEMPT_TIMEOUT;
    timeout = Math.max(timeout, MIN_TIMEOUT);
    // After a failure, try a unary call: the stream itself may be the problem.
    boolean usesStream = !isUnaryOnly && (failures % 2 == 0 || request.getEndOnClose());
    KeepAliveStream stream = usesStream ? keepAlive.open() : null;
    if (stream != null && request.getEndOnClose() && wasOnStream && !stream.isAccepted()) {
      // If this stream failed, there would be no telling whether the lease had ended with it.
      stream.whenAccepted(() -> renewIn(0));
      stream = null;
    }
    if (stream == null) {
      keepAlive.renewUnary(request, r -> onResponse(r, sentAt, null));
      // Set a timer instead of a short deadline, because a slow response is still useful.
      renewIn(timeout);
    } else {
      attach(stream, sentAt);
      KeepAliveStream used = stream;
      stream.send(request, timeout, r -> onResponse(r, sentAt, used));
    }
  }

  private void attach(KeepAliveStream stream, long sentAt) {
    wasOnStream = true;
    streams.add(stream);
    stream.renewers.add(this);
    limitTo(Math.min(streamLimit, sentAt + SERVER_PING_TIMEOUT + lockDelay));
    if (isStopped) {
      keepAlive.execute(this::detach);
    }
  }

  private void detach() {
    for (KeepAliveStream stream : streams) {
      stream.detach(this);
    }
    streams.clear();
  }

  /** Handles the result of an attempt. A response without an outcome stands for a failure. */
  private void onResponse(KeepAliveResponse response, long sentAt, KeepAliveStream stream) {
    if (response.hasLost()) {
      onLost(response);
      return;
    }
    if (response.hasRenewed()) {
      clock.extend(sentAt, nanos(response.getRenewed().getLeaseLeft()));
      if (stream != null && keepAlive.isCurrent(stream) && streams.remove(stream)) {
        // The lease now belongs to this stream only.
        streams.forEach(older -> older.renewers.remove(this));
        streams.clear();
        streams.add(stream);
        wasDisconnected = false;
        limitTo(sentAt + SERVER_PING_TIMEOUT + lockDelay);
      }
    }
    if (sentAt != latestAttempt) {
      return;
    }
    if (response.hasRenewed()) {
      failures = 0;
      renewIn(sentAt + interval - now());
    } else {
      renewIn(Durations.backoff(failures++, Math.min(interval, SECOND)));
    }
  }

  void onLost(KeepAliveResponse response) {
    if (!response.getLost().getCompletedByHolder()) {
      clock.lose(response.getLost());
    }
    stop();
  }

  void onStreamEnd(KeepAliveStream stream, boolean mayHaveEndedLeases) {
    streams.remove(stream);
    if (mayHaveEndedLeases) {
      wasDisconnected = true;
      // Only the lock delay still excludes others, and the server may have noticed 3 s earlier.
      long safeFor = Math.clamp(lockDelay - 3 * SECOND, 0, 2 * SECOND);
      limitTo(Math.min(streamLimit, now() + safeFor));
    } else if (streams.isEmpty() && !wasDisconnected) {
      limitTo(LeaseClock.NEVER);
    }
    renewIn(0);
  }

  private void limitTo(long time) {
    if (request.getEndOnClose()) {
      streamLimit = time;
      clock.limitTo(time);
    }
  }
}
