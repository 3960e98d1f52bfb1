package io.claimlock.spring.web;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import com.google.protobuf.ByteString;
import io.claimlock.CredentialHeaders;
import io.claimlock.v1.Header;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.InputStream;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.function.Function;
import java.util.zip.GZIPInputStream;
import java.util.zip.InflaterInputStream;
import org.springframework.util.LinkedCaseInsensitiveMap;

/** Converts between servlet responses and stored ones. */
final class Responses {
  /** Marks a {@code sendError} response, whose body the container renders after the filter. */
  static final String ERROR_PAGE = "Claimlock-Error-Page";

  private static final String ALLOW_ORIGIN = "Access-Control-Allow-Origin";
  private static final int MAX_DECODED = 32 * 1024 * 1024;
  private static final Set<String> NOT_STORED =
      Set.of(
          Issuer.HEADER,
          "claimlock-host-sha256",
          "connection",
          "content-length",
          "date",
          "idempotency-replayed",
          "keep-alive",
          "proxy-authenticate",
          "proxy-authorization",
          "proxy-connection",
          "te",
          "trailer",
          "transfer-encoding",
          "upgrade");

  private Responses() {}

  static Map<String, List<String>> headersOf(HttpServletResponse response) {
    var headers = new LinkedCaseInsensitiveMap<List<String>>(Locale.ROOT);
    for (String name : response.getHeaderNames()) {
      headers.put(name, List.copyOf(response.getHeaders(name)));
    }
    if (response.getContentType() != null) {
      // Tomcat lists this header only once the response is committed.
      headers.put("Content-Type", List.of(response.getContentType()));
    }
    return headers;
  }

  static Map<String, List<String>> headersOf(StoredResponse response) {
    var headers = new LinkedCaseInsensitiveMap<List<String>>(Locale.ROOT);
    for (Header header : response.getHeadersList()) {
      String value = header.getValue().toString(ISO_8859_1);
      headers.computeIfAbsent(header.getName(), name -> new ArrayList<>()).add(value);
    }
    return headers;
  }

  static Header header(String name, String value) {
    return Header.newBuilder()
        .setName(name)
        .setValue(ByteString.copyFrom(value, ISO_8859_1))
        .build();
  }

  /** Drops the headers that belong to one connection, response or caller. */
  static StoredResponse toStored(int status, Map<String, List<String>> headers, ByteString body) {
    List<String> hopByHop = tokens(headers.get("Connection"));
    var stored = StoredResponse.newBuilder().setStatus(status).setBody(body);
    headers.forEach((name, values) -> {
      String lower = name.toLowerCase(Locale.ROOT);
      if (!NOT_STORED.contains(lower)
          && !CredentialHeaders.contains(lower)
          && !hopByHop.contains(lower)) {
        values.forEach(value -> stored.addHeaders(header(name, value)));
      }
    });
    return stored.build();
  }

  /** Marks a response as a replay, and decodes it if the retry does not accept its encoding. */
  static StoredResponse toReplay(StoredResponse stored, List<String> acceptEncoding) {
    Map<String, List<String>> headers = headersOf(stored);
    ByteString body = stored.getBody();
    String coding = String.join(",", tokens(headers.get("Content-Encoding")));
    boolean isAccepted =
        acceptEncoding.isEmpty()
            ? !tokens(headers.get("Vary")).contains("accept-encoding")
            : accepts(tokens(acceptEncoding), coding);
    ByteString decoded = isAccepted ? null : decode(body, coding);
    if (decoded != null) {
      body = decoded;
      List.of("Content-Encoding", "Content-MD5", "Content-Digest", "Repr-Digest", "Digest")
          .forEach(headers::remove);
      headers
          .getOrDefault("ETag", new ArrayList<>())
          .replaceAll(tag -> tag.startsWith("W/") ? tag : "W/" + tag);
    }
    return toStored(stored.getStatus(), headers, body).toBuilder()
        .addHeaders(header("Idempotency-Replayed", "true"))
        .build();
  }

  static StoredResponse toProblem(Rejection rejection, Function<Problem, String> customBody) {
    Problem problem = rejection.problem;
    String type = customBody == null ? "application/problem+json" : "application/json";
    String body =
        customBody == null ? problem.toJson(rejection.detail()) : customBody.apply(problem);
    var response =
        StoredResponse.newBuilder()
            .setStatus(problem.status())
            .addHeaders(header("Content-Type", type))
            .setBody(ByteString.copyFromUtf8(body));
    if (problem.isRetryable()) {
      long seconds = Math.max(1, rejection.retryAfter.plusMillis(999).toSeconds());
      response.addHeaders(header("Retry-After", Long.toString(seconds)));
    }
    return response.build();
  }

  static void send(HttpServletResponse target, StoredResponse response) throws IOException {
    Map<String, List<String>> headers = headersOf(response);
    boolean isErrorPage = headers.remove(ERROR_PAGE) != null;
    if (target.containsHeader(ALLOW_ORIGIN)) {
      // Earlier releases stored the first caller's.
      headers.remove(ALLOW_ORIGIN);
    }
    target.setStatus(response.getStatus());
    setHeaders(target, headers);
    if (isErrorPage) {
      target.sendError(response.getStatus());
    } else if (!response.getBody().isEmpty()) {
      target.setContentLength(response.getBody().size());
      response.getBody().writeTo(target.getOutputStream());
    }
  }

  static void setHeaders(HttpServletResponse target, Map<String, List<String>> headers) {
    headers.forEach((name, values) -> {
      target.setHeader(name, values.getFirst());
      values.stream().skip(1).forEach(value -> target.addHeader(name, value));
    });
  }

  private static boolean accepts(List<String> entries, String coding) {
    for (String name : List.of(coding, "*")) {
      for (String entry : entries) {
        if (entry.equals(name) || entry.startsWith(name + ";")) {
          return !entry.matches(".*;q=0(\\.0*)?");
        }
      }
    }
    return false;
  }

  /** Returns null if the JDK cannot decode the body. */
  private static ByteString decode(ByteString body, String coding) {
    if (!coding.equals("gzip") && !coding.equals("deflate")) {
      return null;
    }
    try (InputStream in =
        coding.equals("gzip")
            ? new GZIPInputStream(body.newInput())
            : new InflaterInputStream(body.newInput())) {
      byte[] decoded = in.readNBytes(MAX_DECODED);
      return in.read() < 0 ? ByteString.copyFrom(decoded) : null;
    } catch (IOException e) {
      return null;
    }
  }

  private static List<String> tokens(List<String> values) {
    if (values == null) {
      return List.of();
    }
    String list = String.join(",", values).toLowerCase(Locale.ROOT).replace("x-gzip", "gzip");
    return Arrays.asList(list.replaceAll("\\s", "").split(","));
  }
}
