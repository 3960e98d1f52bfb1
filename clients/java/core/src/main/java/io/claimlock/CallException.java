package io.claimlock;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.regex.Pattern;

/** A call to the server failed, after any retries. */
public final class CallException extends ClaimlockException {
  /** The cause of a failure. */
  public enum Kind {
    INVALID,
    UNAUTHENTICATED,
    FORBIDDEN,
    QUOTA,
    UNIMPLEMENTED,
    UNAVAILABLE,
    DEADLINE_EXCEEDED,
    /** The key is completed, but the server has lost its response. Do not retry. */
    RESPONSE_LOST,
    /** The server lacks the encryption key of this claim. */
    SEALING_KEY_GONE,
    /** The calling thread was interrupted. Its interrupt flag is still set. */
    CANCELLED,
    /** Any other status, or an outcome that this client does not know. */
    INTERNAL
  }

  /** grpc-java reports these proxy and transport failures as INTERNAL, UNKNOWN or CANCELLED. */
  private static final Pattern TRANSPORT_FAILURE =
      Pattern.compile(
          "^HTTP status code (408|500)|RST_STREAM|GOAWAY|unexpected EOS|end-of-stream mid-frame"
              + "|^missing GRPC status|^channel closed");

  private final Kind kind;
  private final String reason;
  private final Duration retryAfter;
  // Transient, so that the default serialVersionUID stays that of earlier releases.
  private final transient boolean notExecuted;

  CallException(Kind kind, String message) {
    this(kind, message, "", null, false, null);
  }

  private CallException(
      Kind kind,
      String message,
      String reason,
      Duration retryAfter,
      boolean notExecuted,
      Throwable cause) {
    super(message, cause);
    this.kind = kind;
    this.reason = reason;
    this.retryAfter = retryAfter;
    this.notExecuted = notExecuted;
  }

  public Kind kind() {
    return kind;
  }

  /** The server's {@code ErrorInfo} reason, such as {@code STORE_UNAVAILABLE}, or empty. */
  public String reason() {
    return reason;
  }

  /** The delay that the server asked for before a retry. */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(retryAfter);
  }

  /** Whether the server or its store was unavailable or did not respond in time. */
  public boolean isOutage() {
    return kind == Kind.UNAVAILABLE || kind == Kind.DEADLINE_EXCEEDED;
  }

  /** Whether the attempt that failed this way is known to have had no effect. */
  boolean isRejection() {
    return switch (kind) {
      case INVALID, UNAUTHENTICATED, FORBIDDEN, UNIMPLEMENTED -> true;
      // Proxies and grpc-java also use RESOURCE_EXHAUSTED.
      case QUOTA -> reason.equals("QUOTA_EXCEEDED");
      default -> false;
    };
  }

  /** Whether the server or this client shed the call. Never skip protection because of it. */
  public boolean isOverload() {
    return reason.equals("OVERLOADED");
  }

  /** Whether this ends a campaign or an observer. */
  boolean isFatal() {
    return switch (kind) {
      case INVALID, UNAUTHENTICATED, FORBIDDEN, CANCELLED -> true;
      default -> false;
    };
  }

  boolean wasNotExecuted() {
    return isOverload() && notExecuted;
  }

  static CallException overloaded(String detail) {
    String message = "server overloaded: " + detail;
    return new CallException(
        Kind.UNAVAILABLE, message, "OVERLOADED", Duration.ofMillis(500), false, null);
  }

  static CallException unknownOutcome(String method) {
    return new CallException(
        Kind.INTERNAL, "unknown outcome in " + method + " response; upgrade this client");
  }

  static CallException from(Status status, Metadata trailers, boolean pastDeadline) {
    String reason = "";
    Duration retryAfter = null;
    boolean notExecuted = false;
    try {
      for (Any detail : StatusProto.fromStatusAndTrailers(status, trailers).getDetailsList()) {
        if (detail.is(ErrorInfo.class)
            && detail.unpack(ErrorInfo.class).getDomain().equals("claimlock")) {
          ErrorInfo info = detail.unpack(ErrorInfo.class);
          reason = info.getReason();
          notExecuted = info.getMetadataOrDefault("not_executed", "").equals("true");
        } else if (detail.is(RetryInfo.class)) {
          retryAfter = Durations.fromProto(detail.unpack(RetryInfo.class).getRetryDelay());
        }
      }
    } catch (InvalidProtocolBufferException | IllegalArgumentException e) {
      // The status code is enough to classify the failure.
    }
    Kind kind = kindOf(status, reason, pastDeadline);
    String message = kind + ": " + Objects.toString(status.getDescription(), "no description");
    if (status.getCause() != null) {
      message += ": " + status.getCause().getMessage();
    }
    if (kind == Kind.UNAVAILABLE && reason.isEmpty()) {
      message += "; check that the server is running and that the endpoint is its gRPC port";
    } else if (kind == Kind.UNIMPLEMENTED) {
      message += "; upgrade the server, or check that the endpoint is its gRPC port";
    }
    return new CallException(kind, message, reason, retryAfter, notExecuted, status.getCause());
  }

  private static Kind kindOf(Status status, String reason, boolean pastDeadline) {
    return switch (status.getCode()) {
      case INVALID_ARGUMENT -> Kind.INVALID;
      case UNAUTHENTICATED -> Kind.UNAUTHENTICATED;
      case PERMISSION_DENIED -> Kind.FORBIDDEN;
      case RESOURCE_EXHAUSTED -> Kind.QUOTA;
      case UNIMPLEMENTED -> Kind.UNIMPLEMENTED;
      case DEADLINE_EXCEEDED -> Kind.DEADLINE_EXCEEDED;
      case UNAVAILABLE ->
          switch (reason) {
            case "RESPONSE_LOST" -> Kind.RESPONSE_LOST;
            case "SEALING_KEY_GONE" -> Kind.SEALING_KEY_GONE;
            default -> Kind.UNAVAILABLE;
          };
      default -> {
        if (pastDeadline) {
          // The server also cancels a call when its deadline passes.
          yield Kind.DEADLINE_EXCEEDED;
        }
        String description = Objects.toString(status.getDescription(), "");
        boolean isTransport = reason.isEmpty() && TRANSPORT_FAILURE.matcher(description).find();
        yield isTransport ? Kind.UNAVAILABLE : Kind.INTERNAL;
      }
    };
  }
}
