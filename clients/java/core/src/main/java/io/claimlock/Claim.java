package io.claimlock;

import static io.claimlock.Durations.now;

import com.google.common.hash.Hasher;
import com.google.common.hash.Hashing;
import com.google.common.primitives.Longs;
import com.google.gson.JsonObject;
import com.google.protobuf.ByteString;
import io.claimlock.v1.AbandonEffect;
import io.claimlock.v1.AbandonRequest;
import io.claimlock.v1.ClaimRef;
import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.ClaimResponse;
import io.claimlock.v1.Claimed;
import io.claimlock.v1.CompleteRequest;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.KeepAliveRequest;
import io.claimlock.v1.LeaseOverPolicy;
import io.claimlock.v1.LeaseRef;
import io.claimlock.v1.StoredResponse;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArraySet;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;

/** A granted idempotency key. Do the work, call {@link #complete}, and always close the claim. */
public final class Claim extends Lease implements ClaimResult, Steps {
  /** Whether the work of an abandoned claim may have had side effects. */
  public enum Effect {
    /** It had none. The key is free, even for a different request. */
    NONE,
    /** It had none since the last checkpoint, which the next attempt receives. */
    NONE_SINCE_CHECKPOINT,
    /** It may have had some, so {@link OnLeaseOver} applies. */
    UNKNOWN
  }

  /** The work of a step, which returns {@code T} and may throw {@code E}. */
  @FunctionalInterface
  public interface StepWork<T, E extends Exception> {
    T run() throws E;
  }

  /** Like {@link StepWork}, but receives the transaction or the reference. */
  @FunctionalInterface
  public interface StepFunction<A, T, E extends Exception> {
    T apply(A argument) throws E;
  }

  private static final Duration DEFAULT_RETENTION = Duration.ofDays(1);

  final ClaimSteps steps = new ClaimSteps(this);

  /** Whether this attempt has run a step's callback, saved a checkpoint or derived an ID. */
  volatile boolean mayHaveEffect;

  private final ClaimRequest request;
  private final Claimed grant;
  private final AtomicLong checkpointSequence;
  private final AtomicBoolean isClosed = new AtomicBoolean();
  private volatile boolean hasCheckpoint;
  private volatile String issuer;

  /** Set once the work has finished. From then on, abandoning could make it run twice. */
  private volatile CompleteRequest completion;

  /** The different completions that the server may have stored. */
  private final Set<CompleteRequest> sent = new CopyOnWriteArraySet<>();

  private Claim(Session session, ClaimRequest request, Claimed grant, LeaseClock clock) {
    super(
        session,
        new Renewer(session, renewal(request), clock, 0),
        request.getClaimToken(),
        grant.getFencingToken());
    this.request = request;
    this.grant = grant;
    hasCheckpoint = !grant.getCheckpoint().isEmpty();
    // An earlier holder of this token may have saved checkpoints, so start above its sequence.
    checkpointSequence = new AtomicLong(grant.getAlreadyHeld() ? System.currentTimeMillis() : 0);
  }

  static ClaimResult request(Session session, ClaimOptions options, boolean waitsForSlot) {
    if (options.request.getOnLeaseOver() == LeaseOverPolicy.LEASE_OVER_POLICY_UNSPECIFIED) {
      throw new IllegalArgumentException(
          "a claim needs a policy for work that fails or crashes: add"
              + " .onLeaseOver(OnLeaseOver.MARK_UNCERTAIN) to block retries until an operator"
              + " resolves the claim, or .onLeaseOver(OnLeaseOver.TAKE_OVER) to run the work again,"
              + " as 0.7.0 did");
    }
    boolean isOwnToken = options.request.getClaimToken().isEmpty();
    String token = isOwnToken ? UUID.randomUUID().toString() : options.request.getClaimToken();
    var builder = options.request.toBuilder().setTenant(session.tenant).setClaimToken(token);
    var request = builder.setHolder(DefaultHolder.ifEmpty(builder.getHolder())).build();
    var call =
        session.rpc
        .new Call<>(
            CoordinationServiceGrpc.getClaimMethod(),
            wait -> request.toBuilder().setWait(wait).build(),
            session.rpc.callTimeout);
    call.waitsForSlot = waitsForSlot;
    Runnable rollback =
        () -> {
          // A caller's token may belong to work that is still running.
          if (isOwnToken) {
            abandon(
                session,
                request,
                Effect.NONE_SINCE_CHECKPOINT,
                "grant was not delivered",
                new LossSpan());
          }
        };
    var grant = session.request(call, request.getWait(), Claim::leaseLeft, rollback);
    ClaimResponse response = grant.response();
    return switch (response.getOutcomeCase()) {
      case CLAIMED ->
          session.hold(new Claim(session, request, response.getClaimed(), grant.clock()), rollback);
      case REPLAY ->
          new Replay(
              Optional.of(response.getReplay())
                  .filter(replay -> replay.hasResponse())
                  .map(replay -> CredentialHeaders.remove(replay.getResponse())));
      case IN_FLIGHT ->
          new InFlight(
              Durations.fromProto(response.getInFlight().getRetryAfter()),
              Durations.fromProto(response.getInFlight().getLeaseLeft()));
      case MISMATCH -> new Mismatch(response.getMismatch().getOperation());
      case UNCERTAIN -> new Uncertain(response.getUncertain().getAttempt());
      default -> throw LeaseLostException.from(response.getLost());
    };
  }

  @Override
  public String key() {
    return request.getKey();
  }

  @Override
  public String scope() {
    return request.getScope();
  }

  /** The attempt number, starting at 1. */
  public long attempt() {
    return grant.getAttempt();
  }

  /** Whether an earlier attempt may have had side effects. If so, check before repeating them. */
  public boolean takenOver() {
    return grant.getTakenOver();
  }

  /** Whether this token already held the claim, as after a retried request. */
  public boolean alreadyHeld() {
    return grant.getAlreadyHeld();
  }

  /** The checkpoint that an earlier attempt saved. Empty if there is none. */
  public byte[] checkpoint() {
    return grant.getCheckpoint().toByteArray();
  }

  /** Whether this attempt has started a step, saved a checkpoint or derived an ID. */
  public boolean wasUsed() {
    return mayHaveEffect || steps.wasUsed();
  }

  /**
   * Saves up to 64 KiB of progress for the next attempt.
   *
   * @throws LeaseLostException if the claim is no longer held
   */
  public void saveCheckpoint(byte[] checkpoint) {
    mayHaveEffect = true;
    hasCheckpoint = true;
    var renewal =
        KeepAlive.claimRenewal(renewer.request.getLeaseRef())
            .setCheckpoint(ByteString.copyFrom(checkpoint))
            .setCheckpointSequence(checkpointSequence.incrementAndGet());
    var response = session.rpc.call(CoordinationServiceGrpc.getRenewClaimMethod(), renewal.build());
    if (response.getLost().getCompletedByHolder()) {
      // A stopped clock signals no loss.
      renewer.stop();
    }
    if (!response.hasRenewed()) {
      throw response.hasLost()
          ? lose(response.getLost())
          : CallException.unknownOutcome("RenewClaim");
    }
  }

  /**
   * An idempotency key for another service, the same in every attempt and every language. It
   * differs between the empty tenant and {@code default}, although they share the claim, so use
   * {@link #reference} in new code.
   *
   * @throws IllegalStateException unless the client's tenant is set, even if only as empty
   */
  public String downstreamKey(String name) {
    if (!session.hasTenant) {
      throw new IllegalStateException(
          "downstreamKey depends on the tenant, which is not configured; to keep its current"
              + " values, set an empty one: settings.tenant(\"\"), claimlock.tenant: \"\" in YAML or"
              + " CLAIMLOCK_TENANT=\"\"");
    }
    mayHaveEffect = true;
    return digest(
        Stream.of("claimlock-downstream-1", session.tenant, request.getScope(), key(), name)
            .map(ByteString::copyFromUtf8));
  }

  /**
   * An ID for a provider: 32 hex digits, the same in every attempt and every language, however the
   * tenant is configured.
   */
  public String reference(String name) {
    mayHaveEffect = true;
    return referenceOf(identity(), name);
  }

  /**
   * For middleware: sets the user's identity provider, or null. Steps record it, and another
   * issuer's steps are a mismatch.
   */
  public void setIssuer(String issuer) {
    this.issuer = issuer;
  }

  /**
   * For middleware, after the handler: prevents further steps, and returns the error of an
   * unresolved one, which may or may not have happened, or is not committed. If there is one, the
   * claim can never be completed. Completing and abandoning call this themselves.
   */
  public Optional<RuntimeException> endSteps() {
    return steps.end();
  }

  /** Abandons the claim and throws if a step is unresolved. */
  void requireResolved() {
    RuntimeException error = endSteps().orElse(null);
    if (error != null) {
      fail(error);
      throw error;
    }
  }

  private String identity() {
    if (grant.getIdentity().isEmpty() || grant.getRequestDigest().isEmpty()) {
      throw new IllegalStateException("the server sent no identity for this claim");
    }
    return HexFormat.of().formatHex(grant.getIdentity().toByteArray());
  }

  static String referenceOf(String hexIdentity, String name) {
    var identity = ByteString.copyFrom(HexFormat.of().parseHex(hexIdentity));
    var label = ByteString.copyFromUtf8("claimlock-reference-1");
    return digest(Stream.of(label, identity, ByteString.copyFromUtf8(name))).substring(0, 32);
  }

  /** The claim's part of a step's SQL parameter. */
  JsonObject describe() {
    Duration retention =
        request.hasRetention() ? Durations.fromProto(request.getRetention()) : DEFAULT_RETENTION;
    JsonObject step = Sql.arguments(this, null);
    step.addProperty("claim", identity());
    step.addProperty("request", HexFormat.of().formatHex(grant.getRequestDigest().toByteArray()));
    step.addProperty("scope", request.getScope());
    step.addProperty("key", key());
    step.addProperty("retention_ms", retention.toMillis());
    step.addProperty("issuer", issuer);
    return step;
  }

  private static String digest(Stream<ByteString> parts) {
    Hasher hasher = Hashing.sha256().newHasher();
    parts.forEachOrdered(
        part -> hasher.putBytes(Longs.toByteArray(part.size())).putBytes(part.toByteArray()));
    return hasher.hash().toString();
  }

  /**
   * Changes the policy to {@link OnLeaseOver#MARK_UNCERTAIN}, before a step that must not repeat.
   *
   * @throws LeaseLostException if the claim is no longer held
   */
  public void markUncertainOnLeaseOver() {
    var stricter =
        request.toBuilder()
            .clearWait()
            .setOnLeaseOver(LeaseOverPolicy.LEASE_OVER_POLICY_MARK_UNCERTAIN);
    var response = session.rpc.call(CoordinationServiceGrpc.getClaimMethod(), stricter.build());
    if (leaseLeft(response) == null) {
      throw lose(response.getLost());
    }
  }

  /** Completes the key with the default retention. See the full form. */
  public void complete(StoredResponse response) {
    complete(response, null, null);
  }

  /**
   * Completes the key and stores the response for replays. After a {@link CallException}, the claim
   * is still held: call this again, or let {@link #close} retry in the background.
   *
   * <p>If a step is {@linkplain #endSteps unresolved}, abandons the claim and throws its error.
   *
   * @param response null to store no response. Its {@link CredentialHeaders} are not stored.
   * @param retention how long the key is retained from now, or null for the claim's retention
   * @param responseRetention a shorter retention for the response, or null
   * @throws LeaseLostException if another caller took over, so that nothing was stored
   */
  public void complete(StoredResponse response, Duration retention, Duration responseRetention) {
    requireResolved();
    var builder =
        CompleteRequest.newBuilder()
            .setTenant(session.tenant)
            .setScope(request.getScope())
            .setKey(key())
            .setClaimToken(token())
            .setReceipt(grant.getReceipt());
    completion = builder.build();
    if (response != null) {
      builder.setResponse(CredentialHeaders.remove(response));
    }
    if (retention != null) {
      builder.setRetention(Durations.toProto(retention));
    }
    if (responseRetention != null) {
      builder.setResponseRetention(Durations.toProto(responseRetention));
    }
    completion = builder.build();
    // An interrupt that was meant for the work must not discard its result.
    boolean wasInterrupted = Thread.interrupted();
    try {
      send(builder.build());
    } catch (CallException e) {
      if (e.kind() == CallException.Kind.INVALID) {
        sent.remove(builder.build());
      }
      throw e;
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  /**
   * Gives up the claim. The reason is shown to operators. An {@linkplain #endSteps unresolved} step
   * overrides the effect.
   *
   * @throws LeaseLostException if the claim was no longer held
   */
  public void abandon(Effect effect, String reason) {
    Effect actual = endSteps().isEmpty() ? effect : unresolvedEffect();
    session.end(() -> {
      // Notify running work first, because another caller may hold the claim after the call.
      lose(new LeaseLostException(LeaseLostException.Reason.RELEASED, "the claim was abandoned"));
      abandon(session, request, actual, reason, renewer.clock.span);
      return null;
    });
  }

  /**
   * Abandons the claim because the work threw: without an effect for a {@link NoEffectException}
   * that no other claim has failed with, otherwise with an unknown one. Does not throw, because the
   * lease expires if the call fails.
   */
  public void fail(Throwable cause) {
    Effect effect =
        cause instanceof NoEffectException e && e.frees(this) ? noEffect() : Effect.UNKNOWN;
    // The exception's message is left out, because it may contain personal data.
    session.quietly(() -> abandon(effect, "threw " + cause.getClass().getName()));
  }

  /**
   * Abandons an unfinished claim with an unknown effect. If {@link #complete} has failed, retries
   * that instead, in the background, for up to ten minutes. Does not throw.
   */
  @Override
  public void close() {
    if (!session.leases.contains(this) || isClosed.getAndSet(true)) {
      return;
    }
    if (completion == null) {
      session.quietly(() -> abandon(Effect.UNKNOWN, "closed before the work was completed"));
    } else {
      isRunning = false;
      session.inBackground(this::retryCompletion);
    }
  }

  @Override
  void shutDown() {
    if (completion != null) {
      retryCompletion();
    }
  }

  private Effect noEffect() {
    return hasCheckpoint ? Effect.NONE_SINCE_CHECKPOINT : Effect.NONE;
  }

  /** A mismatch frees the key, so that the original request can still be retried. */
  private Effect unresolvedEffect() {
    return steps.hasOnlyMismatches() && !mayHaveEffect ? noEffect() : Effect.UNKNOWN;
  }

  private void send(CompleteRequest message) {
    sent.add(message);
    var response =
        session.end(() -> session.rpc.call(CoordinationServiceGrpc.getCompleteMethod(), message));
    boolean isCompletedInSql = response.getLost().getCompletedByHolder() && sent.size() == 1;
    if (!response.hasCompleted() && !isCompletedInSql) {
      throw response.hasLost()
          ? lose(response.getLost())
          : CallException.unknownOutcome("Complete");
    }
    renewer.clock.span.dismiss();
    finish();
  }

  private void retryCompletion() {
    long limit = now() + Session.RETRY_TIME;
    CompleteRequest message = completion;
    for (int failures = 0; session.leases.contains(this); failures++) {
      try {
        send(message);
      } catch (CallException e) {
        var minimal =
            message.toBuilder().clearResponse().clearRetention().clearResponseRetention().build();
        if (e.kind() == CallException.Kind.INVALID && !message.equals(minimal)) {
          // The server will never accept this response, but the work must not run again.
          message = minimal;
        } else if (session.isClosing() || now() > limit) {
          stopRenewing();
          throw e;
        } else {
          Rpc.sleep(Durations.backoff(failures, Session.MAX_RETRY_DELAY));
        }
      }
    }
  }

  private static void abandon(
      Session session, ClaimRequest claim, Effect effect, String reason, LossSpan span) {
    var request =
        AbandonRequest.newBuilder()
            .setTenant(claim.getTenant())
            .setScope(claim.getScope())
            .setKey(claim.getKey())
            .setClaimToken(claim.getClaimToken())
            .setEffect(
                effect == Effect.UNKNOWN
                    ? AbandonEffect.ABANDON_EFFECT_UNKNOWN
                    : AbandonEffect.ABANDON_EFFECT_NONE)
            .setKeepCheckpoint(effect == Effect.NONE_SINCE_CHECKPOINT)
            .setReason(reason);
    var response = session.rpc.call(CoordinationServiceGrpc.getAbandonMethod(), request.build());
    if (response.hasLost()) {
      span.record(response.getLost());
    }
    span.dismiss();
    if (!response.hasAbandoned()) {
      throw response.hasLost()
          ? LeaseLostException.from(response.getLost())
          : CallException.unknownOutcome("Abandon");
    }
  }

  private static com.google.protobuf.Duration leaseLeft(ClaimResponse response) {
    if (response.getOutcomeCase() == ClaimResponse.OutcomeCase.OUTCOME_NOT_SET) {
      throw CallException.unknownOutcome("Claim");
    }
    return response.hasClaimed() ? response.getClaimed().getLeaseLeft() : null;
  }

  private static KeepAliveRequest renewal(ClaimRequest request) {
    var claim =
        ClaimRef.newBuilder()
            .setScope(request.getScope())
            .setKey(request.getKey())
            .setClaimToken(request.getClaimToken());
    var renewal =
        KeepAliveRequest.newBuilder()
            .setLeaseRef(LeaseRef.newBuilder().setTenant(request.getTenant()).setClaim(claim));
    return (request.hasLease() ? renewal.setLease(request.getLease()) : renewal).build();
  }
}
