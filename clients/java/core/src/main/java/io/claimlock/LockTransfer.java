package io.claimlock;

import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.TransferLockRequest;
import io.claimlock.v1.TransferLockResponse;
import java.time.Duration;
import java.util.UUID;

/** Moves the lock of a ticket to a new token. */
final class LockTransfer {
  /** The lock as its new holder has it. */
  final AcquireLockRequest lock;

  private final Session session;
  private final TransferLockRequest request;

  LockTransfer(Session session, AcquireLockRequest ticket, AdoptOptions options) {
    this.session = session;
    lock =
        ticket.toBuilder()
            .setLockToken(UUID.randomUUID().toString())
            .setLease(options.lease == null ? ticket.getLease() : options.lease)
            .build();
    request =
        TransferLockRequest.newBuilder()
            .setTenant(lock.getTenant())
            .setResource(lock.getResource())
            .setFromLockToken(ticket.getLockToken())
            .setLockToken(lock.getLockToken())
            .setHolder(DefaultHolder.ifEmpty(options.holder))
            .setLease(lock.getLease())
            .setDefaultLockDelay(
                Durations.toProto(options.renews ? DistributedLock.DEFAULT_DELAY : Duration.ZERO))
            .build();
  }

  /** Returns a grant that has not expired, or throws. */
  Session.Grant<TransferLockResponse> send() {
    var method = CoordinationServiceGrpc.getTransferLockMethod();
    var call = session.rpc.new Call<>(method, wait -> request, session.rpc.callTimeout);
    Session.Grant<TransferLockResponse> grant;
    try {
      grant = session.request(call, null, LockTransfer::leaseLeft, this::rollBack);
    } catch (CallException e) {
      String advice = "adopting a lock needs a server upgraded to 0.8.0: " + e.getMessage();
      throw e.kind() == CallException.Kind.UNIMPLEMENTED ? new CallException(e.kind(), advice) : e;
    }
    if (grant.response().hasLost()) {
      throw LeaseLostException.from(grant.response().getLost());
    }
    LeaseLostException expiry = grant.clock().loss();
    if (expiry != null) {
      session.inBackground(this::rollBack);
      throw expiry;
    }
    return grant;
  }

  /** Returns an undelivered lock to the ticket. A release would free it for a waiter. */
  void rollBack() {
    var method = CoordinationServiceGrpc.getTransferLockMethod();
    session.rpc.call(method, request.toBuilder().setRollBack(true).build());
  }

  private static com.google.protobuf.Duration leaseLeft(TransferLockResponse response) {
    return switch (response.getOutcomeCase()) {
      case ACQUIRED -> response.getAcquired().getLeaseLeft();
      case LOST -> null;
      default -> throw CallException.unknownOutcome("TransferLock");
    };
  }
}
