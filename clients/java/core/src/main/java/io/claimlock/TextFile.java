package io.claimlock;

import java.io.IOException;
import java.nio.charset.CharacterCodingException;
import java.nio.file.Files;
import java.nio.file.Path;

/** Reads the text files that settings name. */
final class TextFile {
  private static final String BYTE_ORDER_MARK = "\uFEFF";

  private TextFile() {}

  /** Decodes UTF-8, with or without a byte order mark, and throws for any other file. */
  static String read(Path file) throws IOException {
    String text;
    try {
      text = Files.readString(file).replaceFirst("^" + BYTE_ORDER_MARK, "");
    } catch (CharacterCodingException e) {
      throw new IOException(file + " is not UTF-8", e);
    }
    if (text.contains(BYTE_ORDER_MARK)) {
      // The PEM parser would silently skip the certificate that follows it.
      throw new IOException(file + " has a byte order mark after its start");
    }
    return text;
  }
}
