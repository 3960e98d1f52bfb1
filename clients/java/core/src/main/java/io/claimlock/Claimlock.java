package io.claimlock;

import com.google.common.base.Throwables;
import com.google.protobuf.Message;
import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.RenewClaimRequest;
import io.claimlock.v1.RenewLockRequest;
import io.claimlock.v1.StoredResponse;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.Collection;
import java.util.Optional;
import java.util.UUID;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * A Claimlock client. It is thread-safe and connects on first use; create one per process.
 *
 * <p>Methods block, retry outages until the call timeout, and then throw {@link CallException}. A
 * call with a wait retries until the wait ends if it was well under way, or if a server or proxy
 * has reported an outage. Interrupting the thread cancels a call, and rolls back what it may have
 * been granted.
 */
public final class Claimlock implements AutoCloseable {
  /** The result of idempotent work, and whether it comes from an earlier call. */
  public record Result<T>(T value, boolean replayed) {}

  private final Session session;

  /** Creates a client from the {@code CLAIMLOCK_*} environment variables. */
  public Claimlock() {
    this(Settings.fromEnvironment());
  }

  /**
   * Creates a client from settings.
   *
   * @throws IllegalArgumentException if they would ignore {@code CLAIMLOCK_TENANT}, or use a
   *     credential or TLS files with an unencrypted remote endpoint
   */
  public Claimlock(Settings settings) {
    session = new Session(settings);
  }

  /**
   * Runs the work once per key, and replays its result to later calls. If the work throws, the
   * claim is abandoned as described in {@link Claim#fail}, and the exception propagates. If a step
   * is pending, blocked or a mismatch, its error is thrown even if the work caught it.
   *
   * @throws ClaimRejectedException if the work must not run and there is no result to replay
   * @throws NotStoredException if the work ran, but its result could not be stored
   * @throws IllegalArgumentException if the options have no {@link ClaimOptions#onLeaseOver}
   */
  public <T, E extends Throwable> Result<T> idempotent(
      ClaimOptions options, Codec<T> codec, Work<Claim, T, E> work) throws E {
    ClaimResult result = claim(options);
    if (!(result instanceof Claim claim)) {
      return new Result<>(StoredValue.replay(codec, replayOf(result)), true);
    }
    try (claim) {
      claim.markRunning();
      if (claim.isLost()) {
        claim.fail(new NoEffectException("the lease expired before the work started"));
        claim.checkHeld();
      }
      T value;
      try {
        value = work.run(claim);
      } catch (Throwable e) {
        claim.fail(e);
        // The work may have turned a pending call into an error that the caller would not retry.
        if (claim.endSteps().orElse(null) instanceof ClaimlockException unresolved) {
          if (!Throwables.getCausalChain(e).contains(unresolved)) {
            unresolved.addSuppressed(e);
          }
          throw unresolved;
        }
        throw e;
      }
      claim.requireResolved();
      store(claim, codec, value);
      return new Result<>(value, false);
    }
  }

  /** Claims a key. Prefer {@link #idempotent}, which also completes or abandons the claim. */
  public ClaimResult claim(ClaimOptions options) {
    return Claim.request(session, options, true);
  }

  /** For middleware: like {@link #claim}, but over the concurrency limit it fails at once. */
  public ClaimResult claimOrShed(ClaimOptions options) {
    return Claim.request(session, options, false);
  }

  /**
   * Acquires a lock, waiting for up to {@link LockOptions#maxWait}.
   *
   * @throws LockHeldException if someone else still holds it
   */
  public DistributedLock lock(LockOptions options) {
    return DistributedLock.acquire(session, options, false, null);
  }

  /** Like {@link #lock}, but returns empty if someone else holds the lock. */
  public Optional<DistributedLock> tryLock(LockOptions options) {
    try {
      return Optional.of(lock(options));
    } catch (LockHeldException e) {
      return Optional.empty();
    }
  }

  /**
   * Takes over a lock that was {@linkplain DistributedLock#handOver handed over}, with a new token,
   * a higher fencing token and a fixed lease.
   *
   * @throws LeaseLostException if the ticket no longer holds the lock, with the reason {@code
   *     ADOPTED} if another caller was first
   * @throws CallException if the call failed. It is rolled back, so the ticket can be used again.
   * @throws IllegalArgumentException if the ticket is malformed
   */
  public DistributedLock adoptLock(String ticket) {
    return adoptLock(ticket, AdoptOptions.defaults());
  }

  /** Like {@link #adoptLock(String)}, with a holder name, another lease or automatic renewal. */
  public DistributedLock adoptLock(String ticket, AdoptOptions options) {
    return DistributedLock.adopt(session, ticket, options);
  }

  /**
   * Runs the work under a lock. The work is not interrupted if the lock is lost.
   *
   * @throws LockHeldException if someone else holds the lock
   * @throws LeaseLostException if the lock was lost before the work ended
   * @throws IllegalStateException inside a Spring transaction, which would commit after the release
   */
  public <T, E extends Throwable> T withLock(LockOptions options, Work<DistributedLock, T, E> work)
      throws E {
    requireNoTransaction();
    try (DistributedLock lock = lock(options)) {
      lock.markRunning();
      lock.checkHeld();
      return work.run(lock);
    }
  }

  /**
   * Acquires all of up to 1,000 locks or none, in name order, and throws like {@link #lock}.
   * Repeats of a name must have equal options, and are one lock.
   */
  public LockGroup lockAll(Collection<LockOptions> locks, Duration maxWait) {
    return new LockGroup(session, locks, maxWait);
  }

  /** Like {@link #withLock}, for the group that {@link #lockAll} acquires. */
  public <T, E extends Throwable> T withLocks(
      Collection<LockOptions> locks, Duration maxWait, LockGroup.GroupWork<T, E> work) throws E {
    requireNoTransaction();
    try (LockGroup group = lockAll(locks, maxWait)) {
      group.markRunning();
      group.checkHeld();
      return work.run(group);
    }
  }

  /**
   * Campaigns until the work finishes within a term, and returns its result. Each term runs on a
   * new thread, which is interrupted if the lease is lost or the caller is interrupted. This method
   * always waits for that thread to end, and the lock then reports a loss to any other threads.
   *
   * @throws CallException if interrupted, invalid or unauthorized, or if the client is closed
   */
  public <T> T lead(LeadOptions options, Work<DistributedLock, T, ?> work) {
    return new Election<>(options, work).lead(session);
  }

  /** Returns the current leader, or empty if there is none. */
  public Optional<Leader> leader(String name) {
    return new Watch(session, name).poll(0);
  }

  /** Yields the current {@link #leader}, then blocks for each change. Throws like {@link #lead}. */
  public Iterable<Optional<Leader>> observe(String name) {
    return observe(name, Election::warn);
  }

  /** Like {@link #observe(String)}, but passes retried errors to a callback instead of the log. */
  public Iterable<Optional<Leader>> observe(String name, Consumer<Throwable> onError) {
    return () -> {
      var watch = new Watch(session, name);
      return Stream.generate(() -> watch.next(onError)).iterator();
    };
  }

  /**
   * Throws {@link CallException} unless the server accepts the credential and reaches its store.
   */
  public void ping(Duration timeout) {
    // Renewing a lease that does not exist reads the store and changes nothing.
    String id = UUID.randomUUID().toString();
    var claim = RenewClaimRequest.newBuilder().setTenant(session.tenant).setKey(id);
    var lock = RenewLockRequest.newBuilder().setTenant(session.tenant).setResource(id);
    try {
      call(CoordinationServiceGrpc.getRenewClaimMethod(), claim.setClaimToken(id).build(), timeout);
    } catch (CallException e) {
      if (!e.reason().equals("ROLE_REQUIRED")) {
        throw e;
      }
      call(CoordinationServiceGrpc.getRenewLockMethod(), lock.setLockToken(id).build(), timeout);
    }
  }

  /**
   * Sends any unary RPC as it is, with this client's credential and retries.
   *
   * @param timeout including any wait in the request, or null for the call timeout
   */
  public <Q extends Message, R> R call(MethodDescriptor<Q, R> method, Q request, Duration timeout) {
    long nanos = timeout == null ? session.rpc.callTimeout : timeout.toNanos();
    boolean isNewWork =
        (request instanceof ClaimRequest claim && Durations.nanos(claim.getWait()) == 0)
            || (request instanceof AcquireLockRequest lock && Durations.nanos(lock.getWait()) == 0);
    return session.rpc.new Call<>(method, wait -> request, nanos).send(0, isNewWork);
  }

  /**
   * Reports all leases as lost, and gives {@linkplain Lease#markRunning running} work up to 2 s to
   * finish. Every lease that is still held is left to expire, because work may be using it. Makes a
   * last try of unstored results and of what {@code callOnce} could not write, and disconnects.
   * Takes at most the call timeout.
   */
  @Override
  public void close() {
    session.close();
  }

  private static void requireNoTransaction() {
    if (SpringTransaction.isOpen()) {
      throw new IllegalStateException(
          "the lock would be released before the open transaction commits; start the transaction"
              + " inside the lock's work, as in client.withLock(options, lock -> service.update())");
    }
  }

  private static StoredResponse replayOf(ClaimResult result) {
    String message = "an earlier attempt's outcome is unknown; an operator must resolve the claim";
    if (result instanceof ClaimResult.Replay replay) {
      if (replay.response().isPresent()) {
        return replay.response().get();
      }
      message = "the work is done, but its result is no longer stored";
    } else if (result instanceof ClaimResult.InFlight) {
      message = "another attempt is in progress; retry with the same key";
    } else if (result instanceof ClaimResult.Mismatch) {
      message = "the key was used for a different request";
    }
    throw new ClaimRejectedException(message, result);
  }

  private static <T> void store(Claim claim, Codec<T> codec, T value) {
    boolean isEncoded = false;
    try {
      StoredResponse response = codec.encoder().apply(value);
      isEncoded = true;
      claim.complete(response);
    } catch (RuntimeException e) {
      if (!isEncoded || (e instanceof CallException c && c.kind() == CallException.Kind.INVALID)) {
        // A retry would fail too. Complete without the result, so the work does not run again.
        try {
          claim.complete(null);
        } catch (ClaimlockException second) {
          second.addSuppressed(e);
          throw new NotStoredException(value, second);
        }
      }
      throw new NotStoredException(value, e);
    }
  }
}
