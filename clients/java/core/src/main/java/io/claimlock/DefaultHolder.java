package io.claimlock;

import java.io.FileInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;

/** The holder name of claims and locks that set none. */
final class DefaultHolder {
  private static final String NAME =
      "%.200s pid %s".formatted(host().replaceAll("[^!-~]", ""), ProcessHandle.current().pid());

  private DefaultHolder() {}

  static String ifEmpty(String holder) {
    return holder.isEmpty() ? NAME : holder;
  }

  /** Avoids {@code InetAddress.getLocalHost}, which can block on DNS. */
  private static String host() {
    try (var file = new FileInputStream("/proc/sys/kernel/hostname")) {
      return new String(file.readNBytes(255), StandardCharsets.UTF_8);
    } catch (IOException | SecurityException e) {
      var env = System.getenv();
      return env.getOrDefault("HOSTNAME", env.getOrDefault("COMPUTERNAME", "unknown"));
    }
  }
}
