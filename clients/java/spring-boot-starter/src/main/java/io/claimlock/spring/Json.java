package io.claimlock.spring;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonProperty.Access;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.introspect.Annotated;
import com.fasterxml.jackson.databind.introspect.JacksonAnnotationIntrospector;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.jsontype.TypeSerializer;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.BeanPropertyWriter;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import com.fasterxml.jackson.databind.ser.ContainerSerializer;
import com.fasterxml.jackson.databind.ser.std.IterableSerializer;
import com.fasterxml.jackson.databind.ser.std.StdDelegatingSerializer;
import com.fasterxml.jackson.databind.util.Converter;
import com.fasterxml.jackson.databind.util.StdConverter;
import com.google.common.reflect.TypeToken;
import java.io.IOException;
import java.io.InputStream;
import java.io.Reader;
import java.nio.file.DirectoryStream;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.function.BinaryOperator;
import java.util.function.Predicate;
import java.util.stream.BaseStream;
import java.util.stream.Stream;
import org.springframework.util.Assert;

/**
 * Builds private mappers: the application's settings could change fingerprints between releases.
 */
final class Json {
  private Json() {}

  /** A mapper that treats properties with the given access, if any, as ordinary ones. */
  static JsonMapper.Builder mapper(Access lifted) {
    return JsonMapper.builder()
        .annotationIntrospector(
            new JacksonAnnotationIntrospector() {
              @Override
              public Access findPropertyAccess(Annotated member) {
                Access access = super.findPropertyAccess(member);
                return access != null && access == lifted ? Access.READ_WRITE : access;
              }

              // A zone ID would override the pattern when writing, but not when reading.
              @Override
              public JsonFormat.Value findFormat(Annotated member) {
                JsonFormat.Value format = super.findFormat(member);
                var zoneId = JsonFormat.Feature.WRITE_DATES_WITH_ZONE_ID;
                // Fingerprints come from the other mappers, and must not change.
                return lifted == Access.READ_ONLY
                        && format != null
                        && format.hasPattern()
                        && format.getFeature(zoneId) == null
                    ? format.withoutFeature(zoneId)
                    : format;
              }
            })
        .findAndAddModules()
        .addModule(
            new SimpleModule()
                .setSerializerModifier(new Guard())
                .addAbstractTypeMapping(Set.class, LinkedHashSet.class))
        .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
        .disable(DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
        .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
  }

  static boolean isStream(Class<?> type) {
    return Stream.of(
                BaseStream.class,
                Iterator.class,
                InputStream.class,
                Reader.class,
                DirectoryStream.class)
            .anyMatch(stream -> stream.isAssignableFrom(type))
        || type.getName()
            .matches(
                "org\\.springframework\\..*(Emitter|StreamingResponseBody|InputStreamResource)");
  }

  /** Compares names, so that the supertype need not be on the classpath. */
  static boolean hasInterface(Class<?> type, Predicate<String> name) {
    return TypeToken.of(type).getTypes().interfaces().rawTypes().stream()
        .map(Class::getName)
        .anyMatch(name);
  }

  /** Rejects values that writing would consume or misrepresent. */
  private static final class Guard extends BeanSerializerModifier {
    @Override
    public JsonSerializer<?> modifySerializer(
        SerializationConfig config, BeanDescription bean, JsonSerializer<?> serializer) {
      Class<?> type = bean.getBeanClass();
      // Jackson 2 would write a Jackson 3 tree as a bean, without its content.
      Assert.isTrue(
          !type.getName().startsWith("tools.jackson."),
          "Jackson 3 types are not supported; use a record or a Map");
      Assert.isTrue(
          !hasInterface(type, name -> name.startsWith("jakarta.servlet.Servlet")),
          "reading a servlet request or response would change it");
      if (!isStream(type) && !(serializer instanceof IterableSerializer)) {
        return serializer;
      }
      return new Prepared(
          bean.getType(),
          serializer,
          (value, parent) -> {
            // A getter or an Iterable that creates a stream over a collection loses nothing.
            Object source = parent == null || value instanceof Iterable ? value : parent;
            Assert.isTrue(
                !Values.contains(source, part -> isStream(part.getClass())),
                "reading a stream or an iterator would consume it");
            return value;
          });
    }
  }

  private static final class Identity extends StdConverter<Object, Object> {
    @Override
    public Object convert(Object value) {
      return value;
    }
  }

  /** Applies a function to a value and its parent, and gives the result to the usual serializer. */
  static final class Prepared extends StdDelegatingSerializer {
    private final BinaryOperator<Object> prepare;

    Prepared(JavaType type, JsonSerializer<?> serializer, BinaryOperator<Object> prepare) {
      super(new Identity(), type, serializer);
      this.prepare = prepare;
    }

    /** Jackson passes a property's {@code @JsonTypeInfo} only to an unwrapped collection. */
    @Override
    public JsonSerializer<?> createContextual(SerializerProvider provider, BeanProperty property)
        throws JsonMappingException {
      JavaType type =
          property instanceof BeanPropertyWriter writer ? writer.getSerializationType() : null;
      if (_delegateType.equals(type)
          && type.isContainerType()
          && type.getContentType().getTypeHandler() instanceof TypeSerializer types
          && provider.handleSecondaryContextualization(_delegateSerializer, property)
              instanceof ContainerSerializer<?> container) {
        return new Prepared(type, container.withValueTypeSerializer(types), prepare);
      }
      return super.createContextual(provider, property);
    }

    @Override
    protected StdDelegatingSerializer withDelegate(
        Converter<Object, ?> unused, JavaType type, JsonSerializer<?> serializer) {
      return new Prepared(type, serializer, prepare);
    }

    @Override
    public void serializeWithType(
        Object value, JsonGenerator out, SerializerProvider provider, TypeSerializer types)
        throws IOException {
      // A replacement would change the type ID, so only the function's checks apply.
      var _ = prepare.apply(value, out.currentValue());
      super.serializeWithType(value, out, provider, types);
    }

    @Override
    public void serialize(Object value, JsonGenerator out, SerializerProvider provider)
        throws IOException {
      super.serialize(prepare.apply(value, out.currentValue()), out, provider);
    }
  }
}
