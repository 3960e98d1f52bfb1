package io.claimlock;

import com.google.protobuf.ByteString;
import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.LeaseOverPolicy;
import java.time.Duration;

/** An idempotency key and how to claim it. Immutable: each method returns a modified copy. */
public final class ClaimOptions {
  final ClaimRequest request;

  private ClaimOptions(ClaimRequest.Builder request) {
    this.request = request.build();
  }

  /** Starts with a key of 1 to 255 printable ASCII characters. Also set {@link #onLeaseOver}. */
  public static ClaimOptions key(String key) {
    return new ClaimOptions(ClaimRequest.newBuilder().setKey(key));
  }

  /** The same options for another key. */
  public ClaimOptions withKey(String key) {
    return new ClaimOptions(request.toBuilder().setKey(key));
  }

  /**
   * The user or merchant who owns the key. If it is unset or empty, all callers share the key.
   *
   * @throws IllegalArgumentException if it is null, or a stringified null or object
   */
  public ClaimOptions scope(String scope) {
    if (scope == null || Names.isPlaceholder(scope)) {
      throw new IllegalArgumentException(
          "the scope is null or a stringified null or object, which users could share;"
              + " pass the user's ID, or use .scope(\"\") for a key that all callers share");
    }
    return new ClaimOptions(request.toBuilder().setScope(scope));
  }

  /** The operation's name. Reusing the key for another operation is a mismatch. */
  public ClaimOptions operation(String operation) {
    return new ClaimOptions(request.toBuilder().setOperation(operation));
  }

  /** The request as JSON, which is compared regardless of whitespace and member order. */
  public ClaimOptions json(String json) {
    return new ClaimOptions(request.toBuilder().setJsonBody(ByteString.copyFromUtf8(json)));
  }

  /** The request as JSON in UTF-8. */
  public ClaimOptions json(byte[] json) {
    return new ClaimOptions(request.toBuilder().setJsonBody(ByteString.copyFrom(json)));
  }

  /** The request as bytes, which are compared exactly. */
  public ClaimOptions body(byte[] body) {
    return new ClaimOptions(request.toBuilder().setBody(ByteString.copyFrom(body)));
  }

  /** Your own digest of the request, 1 to 64 bytes. */
  public ClaimOptions fingerprint(byte[] fingerprint) {
    return new ClaimOptions(request.toBuilder().setFingerprint(ByteString.copyFrom(fingerprint)));
  }

  /** Required, because only you know whether the work is safe to repeat. */
  public ClaimOptions onLeaseOver(OnLeaseOver policy) {
    return new ClaimOptions(
        request.toBuilder()
            .setOnLeaseOver(
                switch (policy) {
                  case TAKE_OVER -> LeaseOverPolicy.LEASE_OVER_POLICY_TAKE_OVER;
                  case MARK_UNCERTAIN -> LeaseOverPolicy.LEASE_OVER_POLICY_MARK_UNCERTAIN;
                }));
  }

  /** How long the claim remains valid without a renewal. Default: 30 s. */
  public ClaimOptions lease(Duration lease) {
    return new ClaimOptions(request.toBuilder().setLease(Durations.toProto(lease)));
  }

  /** How long the key is retained. Default: 24 h. */
  public ClaimOptions retention(Duration retention) {
    return new ClaimOptions(request.toBuilder().setRetention(Durations.toProto(retention)));
  }

  /** How long to wait for a claim that is in flight, at most 60 s. Default: no wait. */
  public ClaimOptions maxWait(Duration wait) {
    return new ClaimOptions(request.toBuilder().setWait(Durations.toProto(wait)));
  }

  /** A name for this caller that operators see, such as the pod's. */
  public ClaimOptions holder(String holder) {
    return new ClaimOptions(request.toBuilder().setHolder(holder));
  }

  /** Replaces the generated token. Two executions must never share one: both would be granted. */
  public ClaimOptions token(String token) {
    return new ClaimOptions(request.toBuilder().setClaimToken(token));
  }
}
