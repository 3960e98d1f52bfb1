package io.claimlock.spring;

import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.exc.InvalidDefinitionException;
import com.google.common.collect.Lists;
import com.google.protobuf.ByteString;
import io.claimlock.Codec;
import io.claimlock.CredentialHeaders;
import io.claimlock.v1.Header;
import io.claimlock.v1.StoredResponse;
import java.io.IOException;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.apache.commons.logging.LogFactory;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.http.ResponseEntity;
import org.springframework.util.StringUtils;

/**
 * Stores an {@link Idempotent} method's result. JSON is read back and compared with the result
 * first, and a header records which way of reading restores it, or that none does.
 */
final class ResultCodec {
  private static final String FORMAT = "claimlock-result";
  private static final String PLAIN = "plain";
  private static final String CUSTOM = "codec";
  private static final String EXACT = "exact:";
  private static final String LOSSY = "lossy:";
  private static final int MAX_FORMAT_LENGTH = 16 * 1024;

  private static final ObjectMapper JSON = Json.mapper(null).build();

  private record Entity<T>(int status, Map<String, List<String>> headers, T body) {}

  private final AnnotatedMethod method;
  private final Codec<Object> custom;
  private final JavaType type;

  @SuppressWarnings("unchecked")
  ResultCodec(AnnotatedMethod method, BeanFactory beans) {
    this.method = method;
    String name = method.idempotent.codec();
    custom = name.isEmpty() ? null : beans.getBean(name, Codec.class);
    JavaType declared = JSON.constructType(method.resultType.getType());
    type =
        method.returnsEntity()
            ? JSON.getTypeFactory()
                .constructParametricType(Entity.class, declared.containedTypeOrUnknown(0))
            : declared;
  }

  static Header header(String name, String value) {
    return Header.newBuilder().setName(name).setValue(ByteString.copyFromUtf8(value)).build();
  }

  StoredResponse.Builder encode(Object result) {
    if (custom != null) {
      return custom.encoder().apply(result).toBuilder().addHeaders(header(FORMAT, CUSTOM));
    }
    try {
      Object value = isEntity(result) ? toEntity(result) : result;
      byte[] json = JSON.writeValueAsBytes(value);
      String format = PLAIN;
      if (loss(value, json, format) != null) {
        json = ExactJson.MAPPER.writeValueAsBytes(value);
        format = EXACT + ExactJson.numberTypes(value);
        String loss =
            format.length() > MAX_FORMAT_LENGTH
                ? " has too many numbers"
                : loss(value, json, format);
        if (loss != null) {
          format = LOSSY + StringUtils.truncate("result" + loss, 300);
          LogFactory.getLog(ResultCodec.class).warn(failure(format));
        }
      }
      return StoredResponse.newBuilder()
          .addHeaders(header("content-type", "application/json"))
          .addHeaders(header(FORMAT, format))
          .setBody(ByteString.copyFrom(json));
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  Object decode(StoredResponse stored) {
    List<Header> headers = stored.getHeadersList();
    int index = Lists.transform(headers, Header::getName).lastIndexOf(FORMAT);
    String format = index < 0 ? "" : headers.get(index).getValue().toStringUtf8();
    if (custom != null && format.equals(CUSTOM)) {
      return custom
          .decoder()
          .apply(
              stored.toBuilder().clearHeaders().addAllHeaders(headers.subList(0, index)).build());
    }
    try {
      Object value = read(stored.getBody().toByteArray(), format);
      return value instanceof Entity<?> entity ? fromEntity(entity) : value;
    } catch (IOException e) {
      throw new UncheckedIOException(failure(format), e);
    }
  }

  private String failure(String format) {
    return method
        + ": the work is done, but its result cannot be decoded for a replay"
        + (format.startsWith(LOSSY) ? " (" + format.substring(LOSSY.length()) + ")" : "")
        + "; return a type that JSON restores, or set codec";
  }

  private String loss(Object value, byte[] json, String format) {
    try {
      Object copy = read(json, format);
      // Writing the original has filled the fields that its getters compute lazily.
      JSON.writeValue(OutputStream.nullOutputStream(), copy);
      // The exact format is the last resort.
      return Values.difference(value, copy, !format.equals(PLAIN));
    } catch (IOException | RuntimeException | StackOverflowError e) {
      // Only the message about a class's definition is certain to quote no data.
      return " cannot be read: "
          + (e instanceof InvalidDefinitionException invalid
              ? invalid.getOriginalMessage()
              : e.getClass().getName());
    }
  }

  private Object read(byte[] json, String format) throws IOException {
    if (type.hasRawClass(void.class)) {
      return null;
    } else if (format.equals(PLAIN)) {
      return JSON.readValue(json, type);
    } else if (format.startsWith(EXACT)) {
      return ExactJson.read(json, format.substring(EXACT.length()), type);
    } else if (!format.isEmpty() || method.returnsEntity()) {
      throw new IOException("the stored form does not restore the result");
    }
    // An earlier release or another language stored this, so only its JSON can be compared.
    Object plain = JSON.readValue(json, type);
    try {
      Object exact = ExactJson.read(json, "", type);
      return !ExactJson.matches(plain, json) && ExactJson.matches(exact, json) ? exact : plain;
    } catch (IOException e) {
      return plain;
    }
  }

  /** Also if the method is declared to return a supertype, so that no credential is stored. */
  private boolean isEntity(Object result) {
    return result != null
        && (method.returnsEntity() || result.getClass().getName().equals(AnnotatedMethod.ENTITY));
  }

  // The signatures name no Spring Web type, because that dependency is optional.
  private static Entity<?> toEntity(Object result) {
    var response = (ResponseEntity<?>) result;
    Map<String, List<String>> headers = new LinkedHashMap<>();
    response.getHeaders().forEach(headers::put);
    headers.keySet().removeIf(CredentialHeaders::contains);
    return new Entity<>(response.getStatusCode().value(), headers, response.getBody());
  }

  private static Object fromEntity(Entity<?> entity) {
    var response = ResponseEntity.status(entity.status());
    for (var header : entity.headers().entrySet()) {
      if (!CredentialHeaders.contains(header.getKey())) {
        response.header(header.getKey(), header.getValue().toArray(String[]::new));
      }
    }
    return response.body(entity.body());
  }
}
