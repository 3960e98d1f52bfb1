package io.claimlock;

import static io.claimlock.Durations.MILLISECOND;
import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.ChannelCredentials;
import io.grpc.ConnectivityState;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;

/**
 * Owns the gRPC channel, and replaces it after a failure. The new one uses the next endpoint, its
 * current addresses and the current TLS files, and is not subject to gRPC's reconnect backoff of up
 * to two minutes.
 */
@SuppressWarnings("ReferenceEquality") // A replacement is a new instance.
final class Channels {
  /** Fits the largest response that a server can be configured to store. */
  private static final int MAX_MESSAGE = 80 * 1024 * 1024;

  /** Limits the rate of connection attempts when many calls fail at once. */
  private static final long MIN_LIFETIME = 100 * MILLISECOND;

  /** A call with a short deadline must not interrupt a handshake that is merely slow. */
  private static final long MIN_CONNECT_TIME = 2 * SECOND;

  /** Leaves 100 of a connection's 1,000 streams for the calls that the waiters are waiting for. */
  private static final int MAX_WAITERS = 900;

  private final List<URI> endpoints;
  private final TlsFiles tls;
  private final Consumer<ManagedChannelBuilder<?>> customizer;
  private final List<ManagedChannel> retired = new ArrayList<>();

  /** The endpoints whose next channel bypasses the JVM's DNS cache. */
  private final Set<URI> stale = new HashSet<>();

  /** Null unless this is a channel for renewals or for excess waiters. */
  private final Channels primary;

  private Channels renewals;
  private Channels overflow;
  private int waiters;
  private int next;
  private ChannelCredentials credentials = InsecureChannelCredentials.create();
  private ManagedChannel current;
  private URI endpoint;
  private boolean isRespelled;
  private long firstUsedAt = -1;
  private boolean isSuspect;

  Channels(Settings settings) {
    endpoints = settings.endpoints;
    tls = endpoints.getFirst().getScheme().equals("https") ? new TlsFiles(settings) : null;
    customizer = settings.channelCustomizer;
    next = ThreadLocalRandom.current().nextInt(endpoints.size());
    primary = null;
    current = build();
  }

  /** Starts at the primary channel's endpoint, which is known to work. */
  private Channels(Channels primary) {
    this.primary = primary;
    endpoints = primary.endpoints;
    tls = primary.tls;
    customizer = primary.customizer;
    next = Math.floorMod(primary.next - 1, endpoints.size());
    current = build();
  }

  /** The second channel, which keeps renewals from queueing behind other calls. */
  synchronized Channels renewals() {
    if (renewals == null && !current.isShutdown()) {
      renewals = new Channels(this);
    }
    return renewals == null ? this : renewals;
  }

  /** Returns the first channel with capacity for a waiter. Call {@link #removeWaiter} on it. */
  synchronized Channels addWaiter() {
    if (waiters < MAX_WAITERS || current.isShutdown()) {
      waiters++;
      return this;
    }
    if (overflow == null) {
      overflow = new Channels(this);
    }
    return overflow.addWaiter();
  }

  synchronized void removeWaiter() {
    waiters--;
  }

  /** Whether a new connection has just failed, for example at the server's connection limit. */
  synchronized boolean wasRefused() {
    return current.getState(false) == ConnectivityState.TRANSIENT_FAILURE
        && now() - firstUsedAt < MIN_CONNECT_TIME;
  }

  /** Also reports the primary channel to that endpoint, which would not notice while it is idle. */
  void reportUnresponsive(ManagedChannel channel) {
    reportFailure(channel);
    if (primary != null) {
      synchronized (primary) {
        primary.isSuspect |= primary.current.authority().equals(channel.authority());
      }
    }
  }

  /** The channel for the next call. */
  synchronized ManagedChannel get() {
    if (firstUsedAt >= 0 && needsReplacing(now() - firstUsedAt)) {
      replace();
    }
    if (firstUsedAt < 0) {
      // Connect now. If a slow first call left it idle, the next call would shut it down.
      current.getState(true);
      firstUsedAt = now();
      limitConnectTime(current);
    }
    return current;
  }

  /** Reports that a channel timed out or broke. Calls that are in flight on it continue. */
  synchronized void reportFailure(ManagedChannel channel) {
    isSuspect |= channel == current;
  }

  /** Rereads the TLS files, and returns whether a newer channel than this one is available. */
  synchronized boolean reloadTls(ManagedChannel channel) {
    if (tls != null && !current.isShutdown() && tls.reload() != credentials) {
      replace();
    }
    return tls != null && channel != current;
  }

  synchronized void close() {
    current.shutdownNow();
    retired.forEach(ManagedChannel::shutdownNow);
    if (renewals != null) {
      renewals.close();
    }
    if (overflow != null) {
      overflow.close();
    }
  }

  private boolean needsReplacing(long age) {
    return switch (current.getState(false)) {
      case READY -> isSuspect && age > MIN_LIFETIME;
      case CONNECTING -> isSuspect && age > MIN_CONNECT_TIME;
      case IDLE, TRANSIENT_FAILURE -> age > MIN_LIFETIME;
      case SHUTDOWN -> false;
    };
  }

  private void replace() {
    ManagedChannel old = current;
    if (isRespelled && old.getState(false) == ConnectivityState.TRANSIENT_FAILURE) {
      // The resolver may be case-sensitive, as jdk.net.hosts.file is, or unavailable.
      stale.remove(endpoint);
    } else {
      stale.add(endpoint);
    }
    current = build();
    firstUsedAt = -1;
    isSuspect = false;
    retired.removeIf(ManagedChannel::isTerminated);
    boolean isConnecting = old.getState(false) == ConnectivityState.CONNECTING;
    // Calls that are queued for a stalled handshake fail now, and are retried.
    retired.add(isConnecting ? old.shutdownNow() : old.shutdown());
  }

  /** gRPC has no handshake timeout, and a waiting call's deadline can be an hour away. */
  private void limitConnectTime(ManagedChannel channel) {
    CompletableFuture.delayedExecutor(5, SECONDS).execute(() -> replaceIfConnecting(channel));
  }

  private synchronized void replaceIfConnecting(ManagedChannel channel) {
    if (channel == current && channel.getState(false) == ConnectivityState.CONNECTING) {
      replace();
    }
  }

  private ManagedChannel build() {
    endpoint = endpoints.get(next);
    next = (next + 1) % endpoints.size();
    if (tls != null) {
      credentials = tls.reload();
    }
    String authority = endpoint.getAuthority();
    if (!authority.matches(".*:\\d+")) {
      authority += tls == null ? ":80" : ":443";
    }
    String resolved = stale.contains(endpoint) ? DnsCache.respell(authority) : authority;
    isRespelled = !resolved.equals(authority);
    String target = "dns:///" + resolved.replace("[", "%5B").replace("]", "%5D");
    ManagedChannelBuilder<?> builder =
        Grpc.newChannelBuilder(target, credentials)
            .userAgent("claimlock-java")
            // Unlike round_robin, pick_first goes idle on GOAWAY, which selects the next endpoint.
            .defaultLoadBalancingPolicy(endpoints.size() == 1 ? "round_robin" : "pick_first")
            .disableRetry()
            .disableServiceConfigLookUp()
            .maxInboundMessageSize(MAX_MESSAGE)
            // The shortest interval that grpc-java allows.
            .keepAliveTime(10, SECONDS)
            .keepAliveTimeout(2500, MILLISECONDS);
    if (isRespelled) {
      builder.overrideAuthority(authority);
    }
    customizer.accept(builder);
    return builder.build();
  }
}
