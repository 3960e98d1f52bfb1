package io.claimlock.spring;

import com.fasterxml.jackson.annotation.JsonProperty.Access;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.MapperFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.cfg.JsonNodeFeature;
import com.fasterxml.jackson.databind.deser.std.JsonNodeDeserializer;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.util.TokenBuffer;
import java.io.IOException;
import java.util.Objects;

/** JSON that also restores read-only properties, time zones and the types of untyped numbers. */
final class ExactJson {
  static final ObjectMapper MAPPER =
      Json.mapper(Access.READ_ONLY)
          .enable(SerializationFeature.WRITE_DATES_WITH_ZONE_ID)
          .disable(MapperFeature.USE_GETTERS_AS_SETTERS)
          .disable(JsonNodeFeature.STRIP_TRAILING_BIGDECIMAL_ZEROES)
          .addModule(new SimpleModule().addDeserializer(JsonNode.class, new NullableTree()))
          .build();

  /** By default, a tree that was null is read as a NullNode. */
  private static final class NullableTree extends JsonNodeDeserializer {
    @Override
    public JsonNode getNullValue(DeserializationContext context) {
      return null;
    }
  }

  private ExactJson() {}

  /** One letter for each number in the value's JSON. */
  static String numberTypes(Object value) throws IOException {
    var tokens = new TokenBuffer(MAPPER, false);
    MAPPER.writeValue(tokens, value);
    var types = new StringBuilder();
    try (var in = tokens.asParser()) {
      while (in.nextToken() != null) {
        if (in.currentToken().isNumeric()) {
          types.append(
              switch (in.getNumberType()) {
                case INT -> 'i';
                case LONG -> 'l';
                case BIG_INTEGER -> 'I';
                case FLOAT -> 'f';
                case DOUBLE -> 'd';
                case BIG_DECIMAL -> 'D';
              });
        }
      }
    }
    return types.toString();
  }

  static Object read(byte[] json, String numberTypes, JavaType type) throws IOException {
    var tokens = new TokenBuffer(MAPPER, false);
    try (var in = MAPPER.createParser(json)) {
      int next = 0;
      while (in.nextToken() != null) {
        char letter = ' ';
        if (in.currentToken().isNumeric() && next < numberTypes.length()) {
          letter = numberTypes.charAt(next++);
        } else if (in.hasToken(JsonToken.VALUE_NUMBER_FLOAT)) {
          letter = Double.valueOf(in.getText()).toString().equals(in.getText()) ? 'd' : 'D';
        }
        switch (letter) {
          case 'l' -> tokens.writeNumber(in.getLongValue());
          case 'I' -> tokens.writeNumber(in.getBigIntegerValue());
          case 'f' -> tokens.writeNumber(in.getFloatValue());
          case 'd' -> tokens.writeNumber(in.getDoubleValue());
          case 'D' -> tokens.writeNumber(in.getDecimalValue());
          default -> tokens.copyCurrentEvent(in);
        }
      }
    }
    return MAPPER.readValue(tokens.asParser(), type);
  }

  static boolean matches(Object value, byte[] json) throws IOException {
    JavaType any = MAPPER.constructType(Object.class);
    return Objects.equals(read(MAPPER.writeValueAsBytes(value), "", any), read(json, "", any));
  }
}
