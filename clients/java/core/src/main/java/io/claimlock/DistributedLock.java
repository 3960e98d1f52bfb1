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
import io.grpc.Context;
import java.time.Duration;
import java.util.List;
import java.util.UUID;

/** A held lock. It is not reentrant, and any thread may close it. */
public final class DistributedLock extends Lease implements Fenceable {
  private final AcquireLockRequest request;
  private final String tenant;

  private DistributedLock(
      Session session, AcquireLockRequest request, Renewer renewer, LockAcquired grant) {
    super(session, renewer, request.getLockToken(), grant.getFencingToken());
    this.request = request;
    tenant = grant.getTenant();
  }

  static DistributedLock acquire(
      Session session, LockOptions options, boolean failsOnOutage, Context cancellation) {
    boolean isOwnToken = options.request.getLockToken().isEmpty();
    String token = isOwnToken ? UUID.randomUUID().toString() : options.request.getLockToken();
    var builder = options.request.toBuilder().setTenant(session.tenant).setLockToken(token);
    var request = builder.setHolder(DefaultHolder.ifEmpty(builder.getHolder())).build();
    var call =
        session.rpc
        .new Call<>(
            CoordinationServiceGrpc.getAcquireLockMethod(),
            wait -> request.toBuilder().setWait(wait).build(),
            session.rpc.callTimeout);
    call.failsOnOutage = failsOnOutage;
    call.cancellation = cancellation;
    Runnable rollback =
        () -> {
          // A caller's token may belong to work that is still running.
          if (isOwnToken) {
            release(session, request);
          }
        };
    var grant = session.request(call, request.getWait(), DistributedLock::leaseLeft, rollback);
    AcquireLockResponse response = grant.response();
    if (!response.hasAcquired()) {
      throw response.hasHeld()
          ? new LockHeldException(request.getResource(), response.getHeld())
          : LeaseLostException.from(response.getLost());
    }
    var renewal = renewal(request).setEndOnClose(options.endOnClose).build();
    var renewer =
        new Renewer(session, renewal, grant.clock(), Durations.nanos(request.getLockDelay()));
    return session.hold(
        new DistributedLock(session, request, renewer, response.getAcquired()), rollback);
  }

  public String resource() {
    return request.getResource();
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
        throw new IllegalStateException("fence requires server version 0.4.0 or newer");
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
   * Releases the lock, and returns what is left of its minimum hold time.
   *
   * @throws LeaseLostException if the lock was no longer held
   */
  public Duration release() {
    return session.end(
        () -> {
          finish();
          return release(session, request);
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
        session.inBackground(() -> release(session, request));
      }
    }
    checkHeld();
  }

  @Override
  void signalClosing() {
    super.signalClosing();
    if (isRunning) {
      // Detaches the lease from its stream, which would otherwise end an end-on-close lock.
      renewer.stop();
    }
  }

  @Override
  void shutDown() {
    if (!isRunning) {
      releaseIfValid();
    }
  }

  /** A lost lock is not released, because that would skip its lock delay. */
  private void releaseIfValid() {
    renewer.clock.stop();
    LeaseLostException loss = renewer.clock.loss();
    if (loss == null
        || loss.equals(session.termEnded)
        || (loss.equals(session.closing) && Durations.now() < renewer.clock.validUntil())) {
      release();
    } else {
      finish();
    }
  }

  private static Duration release(Session session, AcquireLockRequest lock) {
    var request =
        ReleaseLockRequest.newBuilder()
            .setTenant(lock.getTenant())
            .setResource(lock.getResource())
            .setLockToken(lock.getLockToken());
    var response =
        session.rpc.call(CoordinationServiceGrpc.getReleaseLockMethod(), request.build());
    if (!response.hasReleased()) {
      throw response.hasLost()
          ? LeaseLostException.from(response.getLost())
          : CallException.unknownOutcome("ReleaseLock");
    }
    return Durations.fromProto(response.getReleased().getFreeIn());
  }

  private static com.google.protobuf.Duration leaseLeft(AcquireLockResponse response) {
    if (response.getOutcomeCase() == AcquireLockResponse.OutcomeCase.OUTCOME_NOT_SET) {
      throw CallException.unknownOutcome("AcquireLock");
    }
    return response.hasAcquired() ? response.getAcquired().getLeaseLeft() : null;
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
