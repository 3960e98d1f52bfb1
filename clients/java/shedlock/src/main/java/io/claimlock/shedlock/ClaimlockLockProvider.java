package io.claimlock.shedlock;

import com.google.common.collect.Comparators;
import io.claimlock.CallException;
import io.claimlock.Claimlock;
import io.claimlock.DistributedLock;
import io.claimlock.LeaseLostException;
import io.claimlock.LockOptions;
import io.claimlock.Names;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.Utils;

/**
 * Keeps ShedLock's locks in Claimlock. {@code lockAtLeastFor} is the minimum hold time, and {@code
 * lockAtMostFor} is the lease. The lease is renewed while the job runs, so it ends only if the
 * process dies or loses its connection.
 */
public final class ClaimlockLockProvider implements LockProvider {
  private static final System.Logger LOG = System.getLogger("io.claimlock");

  /** The longest lease of a server, of a default lock quorum, and of stricter ones. */
  private static final List<Duration> LIMITS =
      Stream.of(86_400, 60, 30, 10, 2).map(Duration::ofSeconds).toList();

  private final Claimlock client;
  private final AtomicBoolean hasWarned = new AtomicBoolean();

  public ClaimlockLockProvider(Claimlock client) {
    this.client = client;
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    for (int i = 0; ; i++) {
      try {
        Optional<SimpleLock> lock = lock(configuration, LIMITS.get(i));
        if (i > 0 && !hasWarned.getAndSet(true)) {
          LOG.log(
              Level.WARNING,
              "the server limits leases, so lock {0} outlasts this process by at most {1}",
              configuration.getName(),
              LIMITS.get(i));
        }
        return lock;
      } catch (CallException e) {
        // The API does not expose the limit, and a rejected request has no effect.
        if (e.kind() != CallException.Kind.INVALID || i == LIMITS.size() - 1) {
          throw e;
        }
      }
    }
  }

  private Optional<SimpleLock> lock(LockConfiguration configuration, Duration limit) {
    Duration atLeast = configuration.getLockAtLeastFor();
    var options =
        LockOptions.resource(Names.toAscii(configuration.getName()))
            .holder(Utils.getHostname())
            .lease(Comparators.min(configuration.getLockAtMostFor(), limit))
            .holdAtLeast(Comparators.min(atLeast, limit));
    long keepUntil = System.nanoTime() + (atLeast.compareTo(limit) > 0 ? atLeast.toNanos() : 0);
    return client
        .tryLock(options)
        .map(lock -> {
          lock.markRunning();
          if (lock.isLost()) {
            // This throws, so the job does not start.
            lock.close();
          }
          return new HeldLock(configuration, lock, keepUntil);
        });
  }

  private static final class HeldLock extends AbstractSimpleLock {
    private final DistributedLock lock;

    /** The end of a minimum hold time that is too long for the server to enforce. */
    private final long keepUntil;

    HeldLock(LockConfiguration configuration, DistributedLock lock, long keepUntil) {
      super(configuration);
      this.lock = lock;
      this.keepUntil = keepUntil;
    }

    @Override
    protected void doUnlock() {
      long left = keepUntil - System.nanoTime();
      if (left <= 0 || lock.isLost()) {
        release();
      } else {
        // The job is done, so a closing client need not wait for it.
        lock.whenLost().thenRun(lock::stopRenewing);
        CompletableFuture.delayedExecutor(left, TimeUnit.NANOSECONDS).execute(this::release);
      }
    }

    private void release() {
      try {
        lock.close();
      } catch (LeaseLostException e) {
        // ShedLock unlocks in a finally block, where this would hide the job's own exception.
        LOG.log(Level.ERROR, "job " + lock.resource() + " may have run concurrently", e);
      }
    }

    /** The lease is renewed anyway, so this only checks that the lock is still held. */
    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration extended) {
      if (!extended.getLockAtLeastFor().isZero()) {
        throw new UnsupportedOperationException("lockAtLeastFor cannot be extended; pass zero");
      }
      if (lock.isLost()) {
        doUnlock();
        return Optional.empty();
      }
      return Optional.of(new HeldLock(extended, lock, keepUntil));
    }
  }
}
