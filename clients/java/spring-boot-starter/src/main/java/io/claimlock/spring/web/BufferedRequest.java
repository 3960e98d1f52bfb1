package io.claimlock.spring.web;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.ReadListener;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import java.io.BufferedReader;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.URLDecoder;
import java.nio.charset.Charset;
import java.util.Collections;
import java.util.Enumeration;
import java.util.LinkedHashMap;
import java.util.Map;
import org.springframework.util.LinkedMultiValueMap;
import org.springframework.util.MultiValueMap;
import org.springframework.util.StringUtils;

/** Gives the handler a body that the filter has read, including the parameters of a form. */
final class BufferedRequest extends HttpServletRequestWrapper {
  private final byte[] body;
  private final Input input;
  private BufferedReader reader;
  private MultiValueMap<String, String> form;

  BufferedRequest(HttpServletRequest request, byte[] body) {
    super(request);
    this.body = body;
    input = new Input(new ByteArrayInputStream(body));
  }

  @Override
  public ServletInputStream getInputStream() {
    return input;
  }

  @Override
  public BufferedReader getReader() {
    if (reader == null) {
      reader = new BufferedReader(new InputStreamReader(input, charset(this)));
    }
    return reader;
  }

  @Override
  public Map<String, String[]> getParameterMap() {
    if (!RequestContent.isForm(this)) {
      return super.getParameterMap();
    }
    if (form == null) {
      form = parseForm(new String(body, charset(this)), charset(this));
    }
    var all = new LinkedHashMap<>(super.getParameterMap());
    form.forEach((name, values) ->
        all.merge(name, values.toArray(String[]::new), StringUtils::concatenateStringArrays));
    return Collections.unmodifiableMap(all);
  }

  @Override
  public String[] getParameterValues(String name) {
    return getParameterMap().get(name);
  }

  @Override
  public String getParameter(String name) {
    String[] values = getParameterValues(name);
    return values == null ? null : values[0];
  }

  @Override
  public Enumeration<String> getParameterNames() {
    return Collections.enumeration(getParameterMap().keySet());
  }

  static Charset charset(HttpServletRequest request) {
    String name = request.getCharacterEncoding();
    return name == null ? UTF_8 : Charset.forName(name);
  }

  static MultiValueMap<String, String> parseForm(String text, Charset charset) {
    var fields = new LinkedMultiValueMap<String, String>();
    for (String pair : StringUtils.tokenizeToStringArray(text, "&", false, true)) {
      String[] field = pair.split("=", 2);
      try {
        String value = field.length == 1 ? "" : URLDecoder.decode(field[1], charset);
        fields.add(URLDecoder.decode(field[0], charset), value);
      } catch (IllegalArgumentException e) {
        // Tomcat 10 also skips a field with an invalid escape.
      }
    }
    return fields;
  }

  private final class Input extends ServletInputStream {
    private final ByteArrayInputStream bytes;

    Input(ByteArrayInputStream bytes) {
      this.bytes = bytes;
    }

    @Override
    public int read() {
      return bytes.read();
    }

    @Override
    public int read(byte[] buffer, int offset, int length) {
      return bytes.read(buffer, offset, length);
    }

    @Override
    public boolean isFinished() {
      return bytes.available() == 0;
    }

    @Override
    public boolean isReady() {
      return true;
    }

    @Override
    public void setReadListener(ReadListener listener) {
      getAsyncContext()
          .start(() -> {
            try {
              listener.onDataAvailable();
              listener.onAllDataRead();
            } catch (IOException e) {
              listener.onError(e);
            }
          });
    }
  }
}
