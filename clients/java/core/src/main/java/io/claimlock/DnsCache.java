package io.claimlock;

/**
 * Bypasses the JVM's DNS cache, which keeps a failed server's address for 30 s: long enough to lose
 * a lease. Its settings apply to the whole process, and JNDI's resolver ignores hosts files and
 * search domains. But the cache is case-sensitive, and DNS is not.
 */
final class DnsCache {
  /** Limits a name's cache entries to 255. */
  private static final int MAX_LETTERS = 8;

  private DnsCache() {}

  /** The host and port, in a spelling that changes every second. An IP address stays as it is. */
  static String respell(String authority) {
    char[] text = authority.toCharArray();
    long letters = Math.min(MAX_LETTERS, authority.chars().filter(Character::isLetter).count());
    if (letters == 0 || authority.startsWith("[")) {
      return authority;
    }
    // Each bit flips the case of one letter.
    long flips = 1 + Durations.now() / Durations.SECOND % ((1L << letters) - 1);
    for (int i = 0; flips != 0; i++) {
      char c = text[i];
      if (Character.isLetter(c)) {
        char flipped =
            Character.isUpperCase(c) ? Character.toLowerCase(c) : Character.toUpperCase(c);
        text[i] = (flips & 1) == 1 ? flipped : c;
        flips >>= 1;
      }
    }
    return new String(text);
  }
}
