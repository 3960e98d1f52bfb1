package io.claimlock.shedlock;

import static org.assertj.core.api.Assertions.assertThat;

import io.claimlock.Claimlock;
import io.claimlock.LockOptions;
import io.claimlock.TestServer;
import io.claimlock.v1.AdminServiceGrpc;
import io.claimlock.v1.GetLockRequest;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.LockAssert;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;

class ClaimlockLockProviderTest {
  private static TestServer server;
  private static Claimlock client;
  private static AnnotationConfigApplicationContext context;
  private static Jobs jobs;

  @Configuration(proxyBeanMethods = false)
  @EnableSchedulerLock(defaultLockAtMostFor = "P7D")
  @Import(Jobs.class)
  static class Application {
    @Bean
    LockProvider lockProvider() {
      return new ClaimlockLockProvider(client);
    }
  }

  static class Jobs {
    @SchedulerLock(name = "report")
    public void report(Runnable work) {
      LockAssert.assertLocked();
      work.run();
    }

    @SchedulerLock(name = "résumé", lockAtLeastFor = "PT10M")
    public void brief(Runnable work) {
      work.run();
    }
  }

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    server = new TestServer(directory);
    client = new Claimlock(server.settings());
    context = new AnnotationConfigApplicationContext(Application.class);
    jobs = context.getBean(Jobs.class);
  }

  @AfterAll
  static void stop() {
    context.close();
    client.close();
    server.close();
  }

  @Test
  void aJobIsSkippedWhileItsLockIsHeld() {
    var runs = new AtomicInteger();
    try (var _ = client.lock(LockOptions.resource("report"))) {
      jobs.report(runs::incrementAndGet);
    }
    assertThat(runs).hasValue(0);
    jobs.report(runs::incrementAndGet);
    jobs.report(runs::incrementAndGet);
    assertThat(runs).hasValue(2);
  }

  @Test
  void lockAtLeastForOutlastsTheJob() {
    var runs = new AtomicInteger();
    jobs.brief(runs::incrementAndGet);
    jobs.brief(runs::incrementAndGet);
    assertThat(runs).hasValue(1);
  }

  private static Optional<SimpleLock> lock(Claimlock client, Duration atLeast) {
    var job = new LockConfiguration(Instant.now(), "job", Duration.ofMinutes(10), atLeast);
    return new ClaimlockLockProvider(client).lock(job);
  }

  @Test
  void theLockDelayDoesNotChangeTheHold() {
    var job =
        new LockConfiguration(Instant.now(), "held", Duration.ofMinutes(10), Duration.ofMinutes(1));
    new ClaimlockLockProvider(client).lock(job).orElseThrow().unlock();
    var request = GetLockRequest.newBuilder().setResource("held").build();
    var state = client.call(AdminServiceGrpc.getGetLockMethod(), request, null).getLock();
    assertThat(state.getFreeIn().getSeconds()).isBetween(50L, 60L);
  }

  @Test
  void shutdownKeepsARunningJobsLock() {
    try (var closing = new Claimlock(server.settings())) {
      assertThat(lock(closing, Duration.ZERO)).isPresent();
    }
    assertThat(lock(client, Duration.ZERO)).isEmpty();
  }

  @Test
  void timesAboveAQuorumsLimit(@TempDir Path directory) throws IOException {
    var members = new HashMap<String, Process>();
    try {
      while (members.size() < 3) {
        String socket = directory.resolve(members.size() + ".sock").toString();
        var redis =
            new ProcessBuilder("redis-server", "--port", "0", "--unixsocket", socket, "--save", "");
        members.put("unix://" + socket, redis.start());
      }
      String urls = "--lock-quorum-url=" + String.join(",", members.keySet());
      var wait = Duration.ofSeconds(30);
      try (var quorum = TestServer.throwaway(urls, "--lock-quorum-max-lease=2s");
          var limited = new Claimlock(quorum.settings().callTimeout(wait))) {
        // The first call outlasts the members' quarantine.
        lock(limited, Duration.ZERO).orElseThrow().unlock();
        Instant due = Instant.now().plusSeconds(3);
        lock(limited, Duration.ofSeconds(3)).orElseThrow().unlock();
        limited.lock(LockOptions.resource("job").lease(Duration.ofSeconds(2)).maxWait(wait));
        assertThat(Instant.now()).isAfter(due);
      }
    } finally {
      members.values().forEach(Process::destroy);
    }
  }

  @Test
  void anExtendedLockIsHeldUntilTheJobEnds() {
    var report = LockOptions.resource("report");
    jobs.report(() -> {
      LockExtender.extendActiveLock(Duration.ofMinutes(5), Duration.ZERO);
      assertThat(client.tryLock(report)).isEmpty();
    });
    client.lock(report).close();
  }
}
