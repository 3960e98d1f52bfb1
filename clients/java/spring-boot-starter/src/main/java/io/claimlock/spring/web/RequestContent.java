package io.claimlock.spring.web;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.hash.Hasher;
import com.google.common.hash.Hashing;
import com.google.common.io.ByteSource;
import com.google.common.primitives.Bytes;
import io.claimlock.ClaimOptions;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.Part;
import java.io.IOException;
import java.io.InputStream;
import java.net.URLEncoder;
import java.nio.charset.Charset;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.StringJoiner;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.http.MediaType;

/** Reads a request's body, and fingerprints it as the other languages' middleware does. */
final class RequestContent {
  private static final int MAX_INLINE = 256 * 1024;
  private static final String MULTIPART = MediaType.MULTIPART_FORM_DATA_VALUE;

  /** The body to pass on to the handler, or null if the container has parsed it. */
  final byte[] body;

  private final HttpServletRequest request;
  private final String type;
  private final Collection<Part> parts;

  RequestContent(HttpServletRequest request, int maxBody) throws Rejection {
    this.request = request;
    type = mediaType(request.getContentType());
    Exception partsFailure = null;
    Collection<Part> parsed = null;
    if (type.startsWith("multipart/")) {
      try {
        // The container applies the application's upload limits, and keeps large files on disk.
        parsed = request.getParts();
      } catch (IOException | ServletException | IllegalStateException e) {
        partsFailure = e;
      }
    }
    if (parsed != null && parsed.isEmpty() && !type.equals(MULTIPART)) {
      // The container skips unnamed parts, so all such requests would look the same.
      throw Rejection.misconfigured("a multipart body must have named parts");
    }
    parts = parsed;
    body = parts == null ? read(maxBody, partsFailure) : null;
  }

  /** Adds the fingerprint to a claim. */
  ClaimOptions describe(ClaimOptions options) throws IOException {
    if (!isMultipartForm() || parts.isEmpty()) {
      return describeBytes(options);
    }
    List<byte[]> digests = new ArrayList<>();
    for (Part part : parts) {
      String filename = Objects.toString(part.getSubmittedFileName(), "");
      if (part.getSubmittedFileName() != null && filename.isEmpty() && part.getSize() > 0) {
        // An unnamed file must not equal a field with the same content.
        return describeBytes(options);
      }
      String partType = mediaType(part.getContentType());
      partType = filename.isEmpty() ? "" : partType.isEmpty() ? "text/plain" : partType;
      digests.add(
          Bytes.concat(
              sha256(text(part.getName())),
              sha256(text(filename)),
              sha256(text(partType)),
              sha256(content(part))));
    }
    digests.sort((a, b) -> Arrays.compareUnsigned(a, 0, 32, b, 0, 32));
    Hasher form = Hashing.sha256().newHasher().putString(MULTIPART, UTF_8);
    digests.forEach(form::putBytes);
    return options.fingerprint(form.hash().asBytes());
  }

  boolean isMultipartForm() {
    return parts != null && type.equals(MULTIPART);
  }

  /** Adds the fingerprint of the body's bytes, which older middleware also used for forms. */
  ClaimOptions describeBytes(ClaimOptions options) throws IOException {
    ByteSource bytes = body != null ? ByteSource.wrap(body) : parts != null ? multipart() : form();
    if (bytes.size() > MAX_INLINE) {
      return options.fingerprint(sha256(bytes));
    }
    boolean isJson = type.equals("application/json") || type.endsWith("+json");
    return isJson ? options.json(bytes.read()) : options.body(bytes.read());
  }

  private byte[] read(int maxBody, Exception partsFailure) throws Rejection {
    long length = request.getContentLengthLong();
    if (length > maxBody || (partsFailure != null && isOverLimit(partsFailure))) {
      throw new Rejection(Problem.BODY_TOO_LARGE);
    }
    byte[] bytes;
    boolean wasFinished;
    try {
      var in = request.getInputStream();
      wasFinished = in.isFinished();
      bytes = in.readNBytes(length >= 0 ? (int) length : maxBody);
      if (in.read() >= 0) {
        throw new Rejection(Problem.BODY_TOO_LARGE);
      }
    } catch (IOException e) {
      throw new Rejection(Problem.BODY_CUT_OFF);
    }
    if (partsFailure != null && bytes.length != length) {
      // The container read some of it. The whole body is left only if multipart support is off.
      throw new Rejection(Problem.BODY_CUT_OFF);
    }
    if (bytes.length == 0 && isForm(request)) {
      // An earlier filter, such as the CSRF filter, may have had the container parse the form.
      return null;
    }
    boolean isChunked = request.getHeader("Transfer-Encoding") != null;
    if (bytes.length < length || (bytes.length == 0 && wasFinished && isChunked)) {
      throw Rejection.misconfigured("an earlier filter consumed the request body");
    }
    return bytes;
  }

  /** Encodes a parsed form again. If the sender encoded it differently, only Java can replay it. */
  private ByteSource form() {
    Charset charset = BufferedRequest.charset(request);
    var query = BufferedRequest.parseForm(Objects.toString(request.getQueryString(), ""), UTF_8);
    var form = new StringJoiner("&");
    request
        .getParameterMap()
        .forEach((name, values) ->
            Arrays.stream(values)
                .skip(query.getOrDefault(name, List.of()).size())
                .map(v -> URLEncoder.encode(name, charset) + "=" + URLEncoder.encode(v, charset))
                .forEach(form::add));
    return text(form.toString());
  }

  /** Encodes parsed parts again, as nearly all senders do. */
  private ByteSource multipart() {
    var contentType = MediaType.parseMediaType(request.getContentType());
    String boundary =
        "--" + Objects.toString(contentType.getParameter("boundary")).replace("\"", "");
    List<ByteSource> pieces = new ArrayList<>();
    for (Part part : parts) {
      var head = new StringBuilder(boundary).append("\r\n");
      for (String name : List.of("Content-Disposition", "Content-Type", "Content-Length")) {
        part.getHeaders(name).forEach(value -> head.append(name + ": " + value + "\r\n"));
      }
      pieces.addAll(List.of(text(head + "\r\n"), content(part), text("\r\n")));
    }
    pieces.add(text(boundary + "--\r\n"));
    return ByteSource.concat(pieces);
  }

  static boolean isForm(HttpServletRequest request) {
    return mediaType(request.getContentType()).equals(MediaType.APPLICATION_FORM_URLENCODED_VALUE);
  }

  /** The Servlet API has no exception type for this. */
  private static boolean isOverLimit(Exception failure) {
    String cause = NestedExceptionUtils.getMostSpecificCause(failure).toString();
    return cause.toLowerCase(Locale.ROOT).contains("exceed");
  }

  private static String mediaType(String contentType) {
    return contentType == null ? "" : contentType.split(";", 2)[0].strip().toLowerCase(Locale.ROOT);
  }

  private static ByteSource text(String text) {
    return ByteSource.wrap(text.getBytes(UTF_8));
  }

  private static ByteSource content(Part part) {
    return new ByteSource() {
      @Override
      public InputStream openStream() throws IOException {
        return part.getInputStream();
      }
    };
  }

  private static byte[] sha256(ByteSource bytes) throws IOException {
    return bytes.hash(Hashing.sha256()).asBytes();
  }
}
