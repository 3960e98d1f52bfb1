package io.claimlock;

import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.LockMode;
import java.time.Duration;
import java.util.regex.Pattern;

/** The text form of a lock that is handed over. The clients of all languages share it. */
final class LockTicket {
  private static final Pattern FORMAT =
      Pattern.compile(
          "lock1:(?<tenant>[A-Za-z0-9._-]{0,64}):(?<mode>exclusive|shared):(?<lease>[1-9][0-9]{0,7})"
              + ":(?<token>[A-Za-z0-9_-]{16,64}):(?<resource>[ -~]{1,255})");

  private LockTicket() {}

  static String format(String tenant, AcquireLockRequest lock) {
    String mode = lock.getMode() == LockMode.LOCK_MODE_SHARED ? "shared" : "exclusive";
    long leaseMs = (Durations.nanos(lock.getLease()) - 1) / Durations.MILLISECOND + 1;
    return String.join(
        ":",
        "lock1",
        tenant,
        mode,
        Long.toString(leaseMs),
        lock.getLockToken(),
        lock.getResource());
  }

  static AcquireLockRequest parse(String ticket, String defaultTenant) {
    var fields = FORMAT.matcher(ticket);
    if (!fields.matches()) {
      // The ticket contains the lock's token, so the message must not quote it.
      throw new IllegalArgumentException(
          "malformed lock ticket; pass the result of handOver unchanged");
    }
    boolean isShared = fields.group("mode").equals("shared");
    return AcquireLockRequest.newBuilder()
        .setTenant(fields.group("tenant").isEmpty() ? defaultTenant : fields.group("tenant"))
        .setMode(isShared ? LockMode.LOCK_MODE_SHARED : LockMode.LOCK_MODE_EXCLUSIVE)
        .setLease(Durations.toProto(Duration.ofMillis(Long.parseLong(fields.group("lease")))))
        .setLockToken(fields.group("token"))
        .setResource(fields.group("resource"))
        .build();
  }
}
