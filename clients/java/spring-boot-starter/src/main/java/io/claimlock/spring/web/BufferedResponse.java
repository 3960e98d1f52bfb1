package io.claimlock.spring.web;

import com.google.protobuf.ByteString;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.OutputStreamWriter;
import java.io.PrintWriter;
import java.util.List;
import java.util.Map;

/**
 * Withholds the handler's response until it is stored. A body that is too large to store is
 * streamed in chunks instead, so that only its end is withheld.
 */
final class BufferedResponse extends HttpServletResponseWrapper {
  /** The server's default limit. */
  private static final int MAX_BODY = 1024 * 1024;

  private final HttpServletResponse target;

  /** Earlier filters set these for each request, so they are not stored. */
  private final Map<String, List<String>> outerHeaders;

  private final ByteArrayOutputStream buffer = new ByteArrayOutputStream();
  private final Output output = new Output();
  private PrintWriter writer;
  private boolean isStreaming;
  private boolean isDisconnected;
  private boolean isEnded;
  private boolean isError;
  private String errorMessage;

  BufferedResponse(HttpServletResponse target) {
    this(target, Responses.headersOf(target));
  }

  private BufferedResponse(HttpServletResponse target, Map<String, List<String>> outerHeaders) {
    super(target);
    this.target = target;
    this.outerHeaders = outerHeaders;
  }

  /** A response with the status and headers so far, which outlives the request. */
  BufferedResponse detach() {
    return new BufferedResponse(Detached.response(target), outerHeaders);
  }

  /** Ends the handler's output, and returns it. The body is empty if it was streamed. */
  StoredResponse capture() {
    flushWriter();
    isEnded = true;
    Map<String, List<String>> headers = Responses.headersOf(target);
    headers.entrySet().removeIf(h -> h.getValue().equals(outerHeaders.get(h.getKey())));
    if (isError) {
      headers.put(Responses.ERROR_PAGE, List.of("true"));
    }
    return Responses.toStored(getStatus(), headers, ByteString.copyFrom(buffer.toByteArray()));
  }

  boolean isStreaming() {
    return isStreaming;
  }

  /** Sends what was withheld. */
  void release() throws IOException {
    if (isError) {
      target.sendError(getStatus(), errorMessage);
    } else if (!isStreaming && buffer.size() > 0) {
      target.setContentLength(buffer.size());
      buffer.writeTo(target.getOutputStream());
    }
  }

  /** Sends another response instead, or aborts the connection if it is too late for that. */
  void replaceWith(StoredResponse response) throws IOException {
    if (target.isCommitted()) {
      throw new IOException("aborting a streamed response whose result was not stored");
    }
    target.reset();
    Responses.setHeaders(target, outerHeaders);
    Responses.send(target, response);
  }

  @Override
  public ServletOutputStream getOutputStream() {
    return output;
  }

  // Servlet 6.0 has no Charset overload, and an unknown name must throw
  // UnsupportedEncodingException.
  @SuppressWarnings({"PreferCharsetOverload", "JdkObsolete"})
  @Override
  public PrintWriter getWriter() throws IOException {
    if (writer == null) {
      // The container's getWriter also adds the charset to the content type.
      setCharacterEncoding(getCharacterEncoding());
      writer = new PrintWriter(new OutputStreamWriter(output, getCharacterEncoding()));
    }
    return writer;
  }

  @Override
  public void flushBuffer() {
    flushWriter();
    output.flush();
  }

  @Override
  public boolean isCommitted() {
    return isEnded || isStreaming;
  }

  @Override
  public void resetBuffer() {
    flushWriter();
    if (isCommitted()) {
      throw new IllegalStateException("the response is already committed");
    }
    buffer.reset();
  }

  @Override
  public void reset() {
    resetBuffer();
    writer = null;
    super.reset();
  }

  @Override
  public void sendError(int status) {
    sendError(status, null);
  }

  @Override
  public void sendError(int status, String message) {
    end(status);
    isError = true;
    errorMessage = message;
  }

  @Override
  public void sendRedirect(String location) {
    sendRedirect(location, SC_FOUND, true);
  }

  // The next three override methods of Servlet 6.1. Spring Boot 3.5 has Servlet 6.0.

  @SuppressWarnings("MissingOverride")
  public void sendRedirect(String location, int status) {
    sendRedirect(location, status, true);
  }

  @SuppressWarnings("MissingOverride")
  public void sendRedirect(String location, boolean clearBuffer) {
    sendRedirect(location, SC_FOUND, clearBuffer);
  }

  @SuppressWarnings("MissingOverride")
  public void sendRedirect(String location, int status, boolean clearBuffer) {
    if (clearBuffer) {
      resetBuffer();
    }
    flushWriter();
    setHeader("Location", location);
    setStatus(status);
    isEnded = true;
  }

  private void end(int status) {
    resetBuffer();
    setStatus(status);
    isEnded = true;
  }

  private void flushWriter() {
    if (writer != null) {
      writer.flush();
    }
  }

  private final class Output extends ServletOutputStream {
    @Override
    public void write(int b) {
      write(new byte[] {(byte) b}, 0, 1);
    }

    @Override
    public void write(byte[] bytes, int offset, int length) {
      if (isEnded || isDisconnected) {
        return;
      }
      if (!isStreaming && length <= MAX_BODY - buffer.size()) {
        buffer.write(bytes, offset, length);
        return;
      }
      try {
        if (!isStreaming) {
          isStreaming = true;
          // With a length, the response would look complete before its result is stored.
          target.setContentLengthLong(-1);
          buffer.writeTo(target.getOutputStream());
          buffer.reset();
        }
        target.getOutputStream().write(bytes, offset, length);
      } catch (IOException e) {
        // Let the handler finish, or the client's retry would repeat its work.
        isDisconnected = true;
      }
    }

    @Override
    public void flush() {
      try {
        if (isStreaming && !isDisconnected) {
          target.flushBuffer();
        }
      } catch (IOException e) {
        isDisconnected = true;
      }
    }

    @Override
    public boolean isReady() {
      return true;
    }

    @Override
    public void setWriteListener(WriteListener listener) {
      try {
        listener.onWritePossible();
      } catch (IOException e) {
        listener.onError(e);
      }
    }
  }
}
