package io.claimlock;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.ClaimResponse;
import io.claimlock.v1.Claimed;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.BindException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** What is specific to Java, or not covered by the conformance suite. */
@Timeout(60)
class ClaimlockTest {
  /** For a call that continues in the background. A lease takes longer to expire. */
  private static final Duration BACKGROUND_WAIT = Duration.ofSeconds(20);

  private static TestServer server;
  private static Claimlock client;

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    server = new TestServer(directory);
    client = new Claimlock(server.settings());
  }

  @AfterAll
  static void stop() {
    client.close();
    server.close();
  }

  private static ClaimOptions takeOver(String key) {
    return ClaimOptions.key(key).onLeaseOver(OnLeaseOver.TAKE_OVER);
  }

  private static String replayOf(Claimlock client, ClaimOptions key) {
    return client.idempotent(key, Codec.TEXT, claim -> "ran again").value();
  }

  @Test
  void shortWorkCostsTwoRpcs() {
    List<String> methods = new CopyOnWriteArrayList<>();
    var recorder =
        new ClientInterceptor() {
          @Override
          public <Q, R> ClientCall<Q, R> interceptCall(
              MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
            methods.add(method.getBareMethodName());
            return next.newCall(method, options);
          }
        };
    try (var recorded =
        new Claimlock(server.settings().customizeChannel(c -> c.intercept(recorder)))) {
      recorded.ping(Duration.ofSeconds(30));
      methods.clear();
      recorded.idempotent(takeOver("short"), Codec.TEXT, claim -> "done");
      recorded.withLock(LockOptions.resource("short"), lock -> null);
    }
    assertThat(methods).containsExactly("Claim", "Complete", "AcquireLock", "ReleaseLock");
  }

  @Test
  void waitersDoNotBlockTheCallsTheyWaitFor() throws Exception {
    int streamLimit = 1000; // The server's, per connection.
    var sent = new Semaphore(0);
    var channels = new AtomicInteger();
    var settings =
        server
            .settings()
            // Too short for a retry, which would use a new connection.
            .callTimeout(Duration.ofMillis(4900))
            .customizeChannel(builder -> {
              channels.incrementAndGet();
              builder.intercept(onSent("Claim", sent::release));
            });
    var threads = Executors.newCachedThreadPool();
    try (var busy = new Claimlock(settings)) {
      var lease = Duration.ofMinutes(5);
      var key = takeOver("crowded").lease(lease).maxWait(Duration.ofSeconds(50));
      var lock = busy.lock(LockOptions.resource("crowded").lease(lease));
      List<Future<String>> waiters = new ArrayList<>();
      busy.idempotent(
          key,
          Codec.TEXT,
          claim -> {
            sent.drainPermits();
            for (int i = 0; i < streamLimit; i++) {
              waiters.add(threads.submit(() -> replayOf(busy, key)));
              sent.acquire();
            }
            lock.release();
            return "done";
          });
      for (var waiter : waiters) {
        assertThat(waiter.get()).isEqualTo("done");
      }
      // Waiters that have finished no longer count against a connection.
      int opened = channels.get();
      for (int i = 0; i < streamLimit; i++) {
        replayOf(busy, key);
      }
      assertThat(channels).hasValue(opened);
    } finally {
      threads.shutdownNow();
    }
  }

  /** Runs the listener whenever a call of this method gets an HTTP/2 stream. */
  private static ClientInterceptor onSent(String name, Runnable listener) {
    var tracers =
        new ClientStreamTracer.Factory() {
          @Override
          public ClientStreamTracer newClientStreamTracer(
              ClientStreamTracer.StreamInfo info, Metadata headers) {
            return new ClientStreamTracer() {
              @Override
              public void outboundHeaders() {
                listener.run();
              }
            };
          }
        };
    return new ClientInterceptor() {
      @Override
      public <Q, R> ClientCall<Q, R> interceptCall(
          MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        boolean matches = name.equals(method.getBareMethodName());
        return next.newCall(method, matches ? options.withStreamTracerFactory(tracers) : options);
      }
    };
  }

  @Test
  void anInterruptDoesNotDiscardTheResult() {
    var key = takeOver("interrupted");
    client.idempotent(
        key,
        Codec.TEXT,
        claim -> {
          Thread.currentThread().interrupt();
          return "done";
        });
    assertThat(Thread.interrupted()).isTrue();
    assertThat(replayOf(client, key.maxWait(BACKGROUND_WAIT))).isEqualTo("done");
  }

  @Test
  void aCancelledGrpcContextDoesNotDiscardTheResult() throws Exception {
    var key = takeOver("context");
    try (var context = Context.current().withCancellation()) {
      context.call(() -> client.idempotent(key, Codec.TEXT, claim -> "" + context.cancel(null)));
    }
    assertThat(replayOf(client, key)).isEqualTo("true");
  }

  @Test
  void aResultThatCannotBeEncodedStillCompletesTheKey() {
    var key = takeOver("unencodable");
    assertThatThrownBy(() -> client.idempotent(key, Codec.TEXT, claim -> null))
        .isInstanceOf(NotStoredException.class);
    assertThat(client.claim(key)).isEqualTo(new ClaimResult.Replay(Optional.empty()));
  }

  @Test
  void stepsRefuseAClaimWithoutIdentity() throws IOException {
    var faulty =
        new CoordinationServiceGrpc.CoordinationServiceImplBase() {
          @Override
          public void claim(ClaimRequest request, StreamObserver<ClaimResponse> response) {
            var grant = Claimed.newBuilder().setLeaseLeft(Durations.toProto(Duration.ofHours(1)));
            response.onNext(ClaimResponse.newBuilder().setClaimed(grant).build());
            response.onCompleted();
          }
        };
    var address = new InetSocketAddress(InetAddress.getLoopbackAddress(), 0);
    var stub = NettyServerBuilder.forAddress(address).addService(faulty).build().start();
    try (var own = new Claimlock(new Settings().endpoint("http://127.0.0.1:" + stub.getPort()))) {
      var claim = (Claim) own.claim(takeOver("no identity"));
      assertThatThrownBy(() -> claim.reference("a")).hasMessageContaining("no identity");
      assertThatThrownBy(() -> claim.once((sql, values) -> null, "a", StepCodec.LONG, () -> 1L))
          .hasMessageContaining("no identity");
      // These calls have untyped arguments, like Mockito's any(), and must stay unambiguous.
      assertThatThrownBy(() -> claim.once(null, "a", null, null, null))
          .isInstanceOf(RuntimeException.class);
      assertThatThrownBy(() -> claim.callOnce(null, "a", null, null, null))
          .isInstanceOf(RuntimeException.class);
    } finally {
      stub.shutdownNow();
    }
  }

  @Test
  void noEffectKeepsACheckpoint() {
    var key = takeOver("checkpoint");
    try (var claim = (Claim) client.claim(key)) {
      claim.saveCheckpoint(new byte[] {7});
      claim.fail(new NoEffectException("declined"));
    }
    try (var claim = (Claim) client.claim(key)) {
      assertThat(claim.checkpoint()).containsExactly(7);
    }
  }

  @Test
  void noEffectFreesOnlyTheInnermostClaim() {
    var outer = ClaimOptions.key("outer").onLeaseOver(OnLeaseOver.MARK_UNCERTAIN);
    var inner = ClaimOptions.key("inner").onLeaseOver(OnLeaseOver.MARK_UNCERTAIN);
    Work<Claim, String, RuntimeException> declined =
        claim -> {
          var e = new NoEffectException("declined");
          // The claim sees the exception twice: here, and when it is thrown.
          Thread.currentThread().interrupt();
          claim.fail(e);
          Thread.interrupted();
          throw e;
        };
    assertThatThrownBy(() ->
            client.idempotent(
                outer, Codec.TEXT, claim -> client.idempotent(inner, Codec.TEXT, declined).value()))
        .isInstanceOf(NoEffectException.class);
    assertThat(replayOf(client, inner.maxWait(BACKGROUND_WAIT))).isEqualTo("ran again");
    assertThat(client.claim(outer)).isInstanceOf(ClaimResult.Uncertain.class);
  }

  @Test
  void closingALostLockThrowsAndKeepsItsLease() {
    var options = LockOptions.resource("lost");
    assertThatThrownBy(
            () -> {
              try (var lock = client.lock(options)) {
                lock.stopRenewing();
                lock.checkHeld();
              }
            })
        .isInstanceOf(LeaseLostException.class)
        .satisfies(e -> assertThat(e.getSuppressed()).hasSize(1));
    assertThat(client.tryLock(options)).isEmpty();
  }

  @Test
  void closingTheClientNotifiesRunningWork() {
    var closing = new Claimlock(server.settings());
    var lock = closing.lock(LockOptions.resource("closing"));
    closing.close();
    assertThat(lock.whenLost()).succeedsWithin(10, SECONDS);
    assertThatThrownBy(() -> closing.claim(takeOver("closed"))).hasMessageContaining("closed");
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void closeEndsOnlyStoppedWork(boolean stops) {
    var key = takeOver("stops-" + stops);
    var job = LockOptions.resource("stops-" + stops).endOnClose();
    var closing = new Claimlock(server.settings());
    var started = new CompletableFuture<Void>();
    var closed = started.thenRunAsync(closing::close);
    Work<Claim, String, RuntimeException> work =
        claim -> {
          started.complete(null);
          (stops ? claim.whenLost().toCompletableFuture() : closed).join();
          return "done";
        };
    assertThatThrownBy(
            () -> closing.withLock(job, lock -> closing.idempotent(key, Codec.TEXT, work)))
        .isInstanceOf(stops ? LeaseLostException.class : NotStoredException.class);
    closed.join();
    assertThat(client.tryLock(job).isPresent()).isEqualTo(stops);
    assertThat(client.claim(key))
        .isInstanceOf(stops ? ClaimResult.Replay.class : ClaimResult.InFlight.class);
  }

  @Test
  void anOpenEndOnCloseLockEndsWithTheConnection() throws InterruptedException {
    var job = LockOptions.resource("open").lease(Duration.ofMinutes(10)).lockDelay(Duration.ZERO);
    try (var closing = new Claimlock(server.settings())) {
      var lock = closing.lock(job.endOnClose());
      // Sending the first renewal lowers this time. Only a response on the stream raises it.
      long previous = Long.MAX_VALUE;
      for (long until; (until = lock.renewer.clock.validUntil()) <= previous; previous = until) {
        Thread.sleep(10);
      }
      lock.renew();
    }
    client.lock(job.maxWait(BACKGROUND_WAIT)).close();
  }

  @Test
  void aRenewalThatOutlastsItsLeaseReplacesTheConnection() throws IOException {
    try (var own = new Claimlock(server.settings())) {
      own.ping(BACKGROUND_WAIT);
      var lock = own.lock(LockOptions.resource("stranded").fixedLease(Duration.ofSeconds(2)));
      var channel = lock.session.rpc.channels.get();
      server.signal("STOP");
      try {
        assertThatThrownBy(lock::renew).isInstanceOf(LeaseLostException.class);
        assertThat(lock.session.rpc.channels.get()).isNotSameAs(channel);
      } finally {
        server.signal("CONT");
      }
    }
  }

  @Test
  void aScopedGroupHoldsUpTo1000Locks() {
    var locks = IntStream.range(0, 1000).mapToObj(i -> LockOptions.resource("g" + i)).toList();
    assertThat(client.withLocks(locks, Duration.ZERO, LockGroup::fencingTokens)).hasSize(1000);
    client.lockAll(locks, Duration.ZERO).close();
  }

  @Test
  void aBlockDoesNotReleaseALockThatWasHandedOver() {
    var options = LockOptions.resource("handed-over").fixedLease(Duration.ofSeconds(50));
    String ticket;
    try (var lock = client.lock(options)) {
      ticket = lock.handOver();
      assertThatThrownBy(lock::checkHeld).hasMessageContaining("RELEASED");
      assertThatThrownBy(lock::renew).hasMessageContaining("RELEASED");
    }
    try (var _ = client.adoptLock(ticket)) {
      assertThat(client.tryLock(options)).isEmpty();
    }
    assertThat(client.tryLock(options)).isPresent();
  }

  @Test
  void aLossNeitherSetsNorClearsTheCallersInterrupt() {
    var errors = new CopyOnWriteArrayList<Throwable>();
    var options =
        LeadOptions.of(
            LockOptions.resource("lead").lease(Duration.ofSeconds(2)).lockDelay(Duration.ZERO));
    var caller = Thread.currentThread();
    Work<DistributedLock, String, RuntimeException> work =
        term -> {
          term.stopRenewing();
          assertThatThrownBy(() -> Thread.sleep(120_000)).isInstanceOf(InterruptedException.class);
          (errors.isEmpty() ? Thread.currentThread() : caller).interrupt();
          throw new IllegalStateException("flush failed");
        };
    assertThatThrownBy(() -> client.lead(options.onError(errors::add), work))
        .hasMessageContaining("interrupted");
    assertThat(Thread.interrupted()).isTrue();
    assertThat(errors.get(0)).hasMessage("flush failed");
    assertThat(errors.get(1)).isInstanceOf(LeaseLostException.class);
  }

  @Test
  void aFinishedTermIsSignalledAndReleased() throws Exception {
    var term = client.lead(LeadOptions.of(LockOptions.resource("term")), lock -> lock);
    assertThatThrownBy(term::checkHeld).hasMessageContaining("term has ended");
    term.whenLost().toCompletableFuture().get(30, SECONDS);
    assertThat(client.leader("term")).isEmpty();
  }

  @Test
  void closingTheClientEndsAWaitingCandidate() {
    var job = LockOptions.resource("candidate");
    client.lock(job);
    var closing = new Claimlock(server.settings());
    CompletableFuture.delayedExecutor(1, SECONDS).execute(closing::close);
    assertThatThrownBy(() -> closing.lead(LeadOptions.of(job), term -> 0))
        .hasMessageContaining("client is closed");
  }

  @Test
  void anInterruptedThreadEndsLeases() {
    var closing = new Claimlock(server.settings());
    var claim = (Claim) closing.claim(takeOver("abandoned"));
    var jobs = Stream.of("release", "close").map(LockOptions::resource).toList();
    var locks = jobs.stream().map(closing::lock).toList();
    Thread.currentThread().interrupt();
    claim.abandon(Claim.Effect.NONE, "interrupted");
    locks.get(0).release();
    locks.get(1).close();
    closing.close();
    assertThat(Thread.interrupted()).isTrue();
    assertThat(jobs).allMatch(job -> client.tryLock(job).isPresent());
  }

  @Test
  void anEndOnCloseLockIsLostWhenTheServerCouldHaveDroppedItsStream() throws Exception {
    var options = LockOptions.resource("silent").lease(Duration.ofMinutes(10)).endOnClose();
    try (var silent = new Claimlock(server.settings())) {
      var lock = silent.lock(options);
      while (lock.renewer.clock.validUntil() - Durations.now() > Renewer.SERVER_PING_TIMEOUT) {
        Thread.sleep(10);
      }
      server.signal("STOP");
      try {
        Thread.sleep(4500);
        assertThat(lock.isLost()).isTrue();
      } finally {
        server.signal("CONT");
      }
    }
  }

  @Test
  void aStoppedServerKeepsItsPort(@TempDir Path directory) throws IOException {
    var stopped = new TestServer(directory);
    stopped.close();
    int port = URI.create(stopped.endpoint()).getPort();
    var address = new InetSocketAddress(InetAddress.getLoopbackAddress(), port);
    try (var other = new Socket()) {
      // Without SO_REUSEADDR, binding conflicts whenever the kernel's choice of a port would.
      assertThatThrownBy(() -> other.bind(address)).isInstanceOf(BindException.class);
    }
    assertThat(stopped.log()).contains("stopped");
  }

  @Test
  void aResultIsStoredAfterAnOutage(@TempDir Path directory) throws IOException {
    var key = takeOver("outage").lease(Duration.ofMinutes(1));
    try (var own = new TestServer(directory);
        var impatient = new Claimlock(own.settings().callTimeout(Duration.ofSeconds(2)));
        var other = new Claimlock(own.settings())) {
      Work<Claim, String, RuntimeException> work =
          claim -> {
            own.close();
            return "done";
          };
      assertThatThrownBy(() -> impatient.idempotent(key, Codec.TEXT, work))
          .isInstanceOfSatisfying(
              NotStoredException.class, e -> assertThat(e.result()).isEqualTo("done"));
      own.start();
      assertThat(replayOf(other, key.maxWait(Duration.ofSeconds(30)))).isEqualTo("done");
    }
  }

  @Test
  void aRotatedCredentialIsUsedAtOnce(@TempDir Path directory) throws IOException {
    String accepted = directory.resolve("credentials.toml").toString();
    String token =
        TestServer.cli(
            "credential",
            "new",
            "--name=app",
            "--tenant=default",
            "--role=lock",
            "--file",
            accepted);
    Path file = Files.writeString(directory.resolve("token"), "clk_revoked\n");
    Duration timeout = Duration.ofSeconds(30);
    try (var own = new TestServer(directory, "--credentials-file", accepted);
        var rotating = new Claimlock(own.settings().credentialFile(file))) {
      assertThatThrownBy(() -> rotating.ping(timeout)).hasMessageContaining("UNAUTHENTICATED");
      Files.writeString(file, token + "\n");
      rotating.ping(timeout);
    }
  }

  static class Parent {
    public static void main(String[] args) throws IOException {
      System.out.println(new TestServer(Path.of(args[0])).endpoint());
      System.in.readAllBytes();
    }
  }

  @Test
  void testServerEndsWithAKilledParent(@TempDir Path directory) throws Exception {
    String java = ProcessHandle.current().info().command().orElseThrow();
    String classes = System.getProperty("java.class.path");
    var parent =
        new ProcessBuilder(java, "-cp", classes, Parent.class.getName(), directory.toString())
            .start();
    assertThat(parent.inputReader().readLine()).startsWith("http:");
    var servers = parent.descendants().toList();
    parent.destroyForcibly();
    try {
      // A zombie counts as alive, but has no command.
      while (servers.stream().anyMatch(process -> process.info().command().isPresent())) {
        Thread.sleep(20);
      }
    } finally {
      servers.forEach(ProcessHandle::destroy);
    }
  }
}
