package io.claimlock;

import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.AcquireLockResponse;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.KeepAliveRequest;
import io.claimlock.v1.LeaseRef;
import io.claimlock.v1.LockAcquired;
import io.claimlock.v1.LockMode;
import io.claimlock.v1.LockRef;
import io.claimlock.v1.ReleaseLockRequest;
import io.claimlock.v1.RenewLockRequest;
import io.claimlock.v1.RenewLockResponse;
import io.claimlock.v1.Renewed;
import io.grpc.Context;
import java.time.Duration;
import java.util.List;
import java.util.UUID;

/** A held lock. It is not reentrant, and any thread may close it. */
public final class DistributedLock extends Lease implements Fenceable {
  static final Duration DEFAULT_DELAY = Duration.ofSeconds(5);

  /** Longer, because the server may notice a broken connection before the holder does. */
  private static final Duration END_ON_CLOSE_DELAY = Duration.ofSeconds(10);

  private final AcquireLockRequest request;
  private final String tenant;
  private final boolean isFixed;

  /** Set once the caller has the lock. Until then, a closing client releases it. */
  private volatile boolean isDelivered;

  private volatile boolean isHandedOver;

  private DistributedLock(
      Session session,
      AcquireLockRequest request,
      Renewer renewer,
      long fencingToken,
      String tenant,
      boolean isFixed) {
    super(session, renewer, request.getLockToken(), fencingToken);
    this.request = request;
    this.tenant = tenant;
    this.isFixed = isFixed;
  }

  /**
   * Acquires a lock, or throws.
   *
   * @param group null, or the context of a group's acquisition, which cancels the call. The group
   *     must {@link #deliver} its locks. It sets a token only for a speculative try.
   */
  static DistributedLock acquire(
      Session session, LockOptions options, boolean failsOnOutage, Context group) {
    boolean isOwnToken = options.request.getLockToken().isEmpty();
    String token = isOwnToken ? UUID.randomUUID().toString() : options.request.getLockToken();
    var builder = options.request.toBuilder().setTenant(session.tenant).setLockToken(token);
    if (!options.isFixed && !builder.hasLockDelay()) {
      // The server may reduce this delay, so the lease's clock does not count on it.
      builder.setDefaultLockDelay(
          Durations.toProto(options.endOnClose ? END_ON_CLOSE_DELAY : DEFAULT_DELAY));
    }
    var request = builder.setHolder(DefaultHolder.ifEmpty(builder.getHolder())).build();
    var call =
        session.rpc
        .new Call<>(
            CoordinationServiceGrpc.getAcquireLockMethod(),
            wait -> request.toBuilder().setWait(wait).build(),
            session.rpc.callTimeout);
    call.failsOnOutage = failsOnOutage;
    call.cancellation = group;
    call.isSpeculative = group != null && !isOwnToken;
    Runnable rollback =
        () -> {
          // A caller's token may belong to work that is still running.
          if (isOwnToken) {
            release(session, request, new LossSpan());
          }
        };
    var grant =
        session.request(call, request.getWait(), r -> leaseLeft(r, options.isFixed), rollback);
    AcquireLockResponse response = grant.response();
    if (!response.hasAcquired()) {
      throw response.hasHeld()
          ? new LockHeldException(options.name, response.getHeld())
          : LeaseLostException.from(response.getLost());
    }
    var renewal = renewal(request).setEndOnClose(options.endOnClose).build();
    var renewer =
        new Renewer(session, renewal, grant.clock(), Durations.nanos(request.getLockDelay()));
    LockAcquired acquired = response.getAcquired();
    var lock =
        new DistributedLock(
            session,
            request,
            renewer,
            acquired.getFencingToken(),
            acquired.getTenant(),
            options.isFixed);
    lock.isDelivered = group == null;
    return session.hold(lock, rollback);
  }

  static DistributedLock adopt(Session session, String ticket, AdoptOptions options) {
    var transfer = new LockTransfer(session, LockTicket.parse(ticket, session.tenant), options);
    var grant = transfer.send();
    LockAcquired acquired = grant.response().getAcquired();
    var renewer = new Renewer(session, renewal(transfer.lock).build(), grant.clock(), 0);
    var lock =
        new DistributedLock(
            session,
            transfer.lock,
            renewer,
            acquired.getFencingToken(),
            acquired.getTenant(),
            !options.renews);
    lock.isDelivered = true;
    return session.hold(lock, transfer::rollBack);
  }

  /** The name as it was sent, which may be a digest; see {@link LockOptions#resource}. */
  public String resource() {
    return request.getResource();
  }

  /** Renews the lock for its original lease. See {@link #renew(Duration)}. */
  public Duration renew() {
    return renew(null);
  }

  /**
   * Extends the lease to at least this long from now, and returns the time left.
   *
   * @param lease null for the original lease
   * @throws LeaseLostException if the lock is lost, released or handed over before the call ends
   * @throws CallException if the call failed. The lock remains valid until it expires.
   */
  public Duration renew(Duration lease) {
    checkOwned();
    var call = renewCall(session, request, lease);
    RenewLockResponse response;
    try {
      response =
          renewer.clock.cancelOnLoss(context -> {
            call.cancellation = context;
            return call.send(0, false);
          });
    } catch (CallException e) {
      checkOwned();
      throw e;
    }
    if (response.hasLost()) {
      lose(response.getLost());
      checkOwned();
    }
    var left = renewed(response).getLeaseLeft();
    renewer.clock.extend(call.sentAt, Durations.nanos(left));
    checkOwned();
    return Duration.ofNanos(Math.max(0, renewer.clock.validUntil() - Durations.now()));
  }

  /**
   * Gives up a fixed lock without releasing it, and returns a ticket for {@link
   * Claimlock#adoptLock}. Makes no call. Afterwards, closing or releasing this handle does nothing.
   * The ticket contains the lock's token, so do not log it.
   *
   * @throws LeaseLostException if the lock was lost, released or already handed over
   * @throws IllegalStateException if the lock has no {@link LockOptions#fixedLease}
   */
  public String handOver() {
    if (!isFixed) {
      throw new IllegalStateException("handOver requires a lock with a fixedLease");
    }
    // A concurrent release also stops the clock, so only one of the two takes effect.
    synchronized (renewer.clock) {
      checkOwned();
      isHandedOver = true;
      finish();
    }
    return LockTicket.format(tenant.isEmpty() ? request.getTenant() : tenant, request);
  }

  /** Throws {@link LeaseLostException} if the lock was lost or handed over. */
  @Override
  public void checkHeld() {
    if (isHandedOver) {
      throw new LeaseLostException(LeaseLostException.Reason.RELEASED, "the lock was handed over");
    }
    super.checkHeld();
  }

  /** Like {@link #checkHeld}, but also throws after a release. */
  private void checkOwned() {
    if (!renewer.clock.isHeld()) {
      checkHeld();
      throw new LeaseLostException(LeaseLostException.Reason.RELEASED, "the lock was released");
    }
  }

  @Override
  public <X extends Exception> void fence(SqlExecutor<X> transaction, Duration idleTimeout)
      throws X {
    fenceAll(List.of(this), transaction, idleTimeout);
  }

  static <X extends Exception> void fenceAll(
      List<DistributedLock> locks, SqlExecutor<X> transaction, Duration idleTimeout) throws X {
    for (DistributedLock lock : locks) {
      if (lock.request.getMode() == LockMode.LOCK_MODE_SHARED) {
        throw new IllegalStateException(
            "fence requires exclusive locks, but \"" + lock.resource() + "\" is SHARED");
      }
      if (lock.tenant.isEmpty()) {
        throw new IllegalStateException("the server sent no tenant for this lock");
      }
    }
    var sql = new Sql<>(transaction, false);
    // Unlike a function call, this fails outside a transaction.
    sql.execute("LOCK TABLE claimlock_fences IN ROW EXCLUSIVE MODE");
    for (DistributedLock lock : locks) {
      var holder = Sql.arguments(lock, idleTimeout);
      holder.addProperty("tenant", lock.tenant);
      holder.addProperty("resource", lock.resource());
      holder.addProperty("token", lock.fencingToken());
      holder.addProperty("is_held", lock.renewer.clock.isHeld());
      try {
        sql.call("claimlock_fence", holder.toString());
      } catch (LeaseLostException e) {
        // A loss that the client already knows has a more precise reason.
        lock.checkHeld();
        throw e;
      }
    }
  }

  /**
   * Releases the lock, and returns what is left of its minimum hold time. A fixed lock that is lost
   * is not released, so that its lock delay applies.
   *
   * @throws LeaseLostException if the lock was no longer held
   */
  public Duration release() {
    if (isFixed) {
      renewer.clock.stop();
      if (isHandedOver) {
        return Duration.ZERO;
      }
      checkHeld();
    }
    return releaseEvenIfLost();
  }

  Duration releaseEvenIfLost() {
    return session.end(() -> {
      finish();
      return release(session, request, renewer.clock.span);
    });
  }

  /**
   * Releases the lock if it is still held. If the server is unreachable, the lease expires instead.
   *
   * @throws LeaseLostException if the lock was lost, so that the work may not have been exclusive
   */
  @Override
  public void close() {
    if (session.leases.contains(this)) {
      try {
        releaseIfValid();
      } catch (CallException e) {
        session.inBackground(() -> release(session, request, renewer.clock.span));
      }
    }
    if (!isHandedOver) {
      checkHeld();
    }
  }

  @Override
  void start() {
    if (!isFixed) {
      renewer.start();
    } else if (isDelivered) {
      deliver();
    } else {
      // Its group is still being acquired.
      renewer.startUnary();
    }
  }

  /**
   * Leaves the lock to the caller. A fixed one may never be closed, so the session forgets it once
   * it is lost.
   */
  void deliver() {
    isDelivered = true;
    if (!isFixed) {
      return;
    }
    renewer.clock.isExpiryPlanned = () -> !isRunning;
    whenLost()
        .thenRun(() -> {
          // Running work may still release it while the client is closing.
          if (!session.closing.equals(renewer.clock.loss())) {
            finish();
          }
        });
  }

  @Override
  void signalClosing() {
    super.signalClosing();
    if (isFixed && isDelivered && !isRunning) {
      finish();
    } else if (isRunning) {
      // Detaches the lease from its stream, which would otherwise end an end-on-close lock.
      renewer.stop();
    }
  }

  @Override
  void shutDown() {
    if (isDelivered) {
      // Unlike finish, this leaves an end-on-close lock on its stream, to end with the connection.
      session.leases.remove(this);
    } else {
      releaseIfValid();
    }
  }

  /** A lost lock is not released, because that would skip its lock delay. */
  private void releaseIfValid() {
    renewer.clock.stop();
    LeaseLostException loss = renewer.clock.loss();
    if (isHandedOver) {
      return;
    }
    if (loss == null
        || loss.equals(session.termEnded)
        || (loss.equals(session.closing) && Durations.now() < renewer.clock.validUntil())) {
      releaseEvenIfLost();
    } else {
      finish();
    }
  }

  /**
   * Returns once the server has confirmed that the token does not hold the lock, and never will.
   */
  static void spendToken(Session session, LockOptions options) {
    var request = options.request.toBuilder().setTenant(session.tenant).build();
    try {
      session.end(() -> release(session, request, new LossSpan()));
    } catch (LeaseLostException e) {
      // It was never granted, or has expired.
    }
  }

  private static Duration release(Session session, AcquireLockRequest lock, LossSpan span) {
    var request =
        ReleaseLockRequest.newBuilder()
            .setTenant(lock.getTenant())
            .setResource(lock.getResource())
            .setLockToken(lock.getLockToken());
    var response =
        session.rpc.call(CoordinationServiceGrpc.getReleaseLockMethod(), request.build());
    if (response.hasLost()) {
      span.record(response.getLost());
    }
    span.dismiss();
    if (!response.hasReleased()) {
      throw response.hasLost()
          ? LeaseLostException.from(response.getLost())
          : CallException.unknownOutcome("ReleaseLock");
    }
    return Durations.fromProto(response.getReleased().getFreeIn());
  }

  private static Rpc.Call<RenewLockRequest, RenewLockResponse> renewCall(
      Session session, AcquireLockRequest lock, Duration lease) {
    var request =
        RenewLockRequest.newBuilder()
            .setTenant(lock.getTenant())
            .setResource(lock.getResource())
            .setLockToken(lock.getLockToken());
    if (lease != null) {
      request.setLease(Durations.toProto(lease)).setHasDefaultLockDelay(lock.hasDefaultLockDelay());
    }
    var method = CoordinationServiceGrpc.getRenewLockMethod();
    return session.rpc.new Call<>(method, wait -> request.build(), session.rpc.callTimeout);
  }

  private static Renewed renewed(RenewLockResponse response) {
    if (!response.hasRenewed()) {
      throw response.hasLost()
          ? LeaseLostException.from(response.getLost())
          : CallException.unknownOutcome("RenewLock");
    }
    return response.getRenewed();
  }

  /** The lease, counted from when the request was sent, or null if it was not granted. */
  private static com.google.protobuf.Duration leaseLeft(
      AcquireLockResponse response, boolean isFixed) {
    if (response.getOutcomeCase() == AcquireLockResponse.OutcomeCase.OUTCOME_NOT_SET) {
      throw CallException.unknownOutcome("AcquireLock");
    }
    if (!response.hasAcquired()) {
      return null;
    }
    // No renewal would make up for the time that a fixed lock spent in the queue.
    long waited = isFixed ? Durations.nanos(response.getAcquired().getWaited()) : 0;
    return Durations.toProto(
        Durations.fromProto(response.getAcquired().getLeaseLeft()).plusNanos(waited));
  }

  private static KeepAliveRequest.Builder renewal(AcquireLockRequest request) {
    var lock =
        LockRef.newBuilder()
            .setResource(request.getResource())
            .setLockToken(request.getLockToken());
    var renewal =
        KeepAliveRequest.newBuilder()
            .setLeaseRef(LeaseRef.newBuilder().setTenant(request.getTenant()).setLock(lock));
    return request.hasLease() ? renewal.setLease(request.getLease()) : renewal;
  }
}
