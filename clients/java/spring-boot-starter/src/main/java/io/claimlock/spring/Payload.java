package io.claimlock.spring;

import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonProperty.Access;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.math.BigDecimal;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ConcurrentReferenceHashMap;
import org.springframework.util.ReflectionUtils;

/** What an {@link Idempotent} call is compared by. */
final class Payload {
  // Requests that differ only in a write-only property, such as a card token, are different.
  private static final ObjectMapper VERBATIM = Json.mapper(Access.WRITE_ONLY).build();
  private static final ObjectMapper STABLE =
      Json.mapper(Access.WRITE_ONLY)
          .addModule(new SimpleModule().setSerializerModifier(new StableForm(VERBATIM)))
          .build();
  private static final Map<Class<?>, Map<Boolean, List<Field>>> HIDDEN =
      new ConcurrentReferenceHashMap<>();

  final byte[] json;

  /** What distinguishes arguments that have the same JSON: subtypes, and fields without getters. */
  final Set<String> hidden = new TreeSet<>();

  /** The other fields without getters. Results that 0.7.0 stored have no digest of these. */
  final Set<String> assigned = new TreeSet<>();

  static Payload of(AnnotatedMethod method, Object[] arguments) {
    var selected = method.payload.stream().map(part -> part.evaluate(arguments)).toList();
    try {
      // A selection is an object, so that it never matches the argument array of another call.
      return selected.isEmpty()
          ? new Payload(STABLE, arguments).withUntyped(method, arguments)
          : new Payload(STABLE, Map.of("payload", selected));
    } catch (IOException e) {
      String problem = " cannot compare its arguments; select values with payload: ";
      throw new UncheckedIOException(method + problem + e.getMessage(), e);
    }
  }

  /** What earlier releases sent for these arguments, or null if they could not. */
  static Payload verbatim(AnnotatedMethod method, Object[] arguments) {
    try {
      return new Payload(VERBATIM, arguments).withUntyped(method, arguments);
    } catch (IOException e) {
      return null;
    }
  }

  private Payload(ObjectMapper mapper, Object value) throws IOException {
    var bytes = new ByteArrayOutputStream();
    mapper.writeValue(
        new JsonGeneratorDelegate(mapper.createGenerator(bytes)) {
          @Override
          public void writeStartObject(Object bean) throws IOException {
            super.writeStartObject(bean);
            if (bean != null && !(bean instanceof Map) && !(bean instanceof JsonNode)) {
              inspect(Values.unproxy(bean), getOutputContext().pathAsPointer().toString());
            }
          }
        },
        value);
    json = bytes.toByteArray();
  }

  private Payload withUntyped(AnnotatedMethod method, Object[] arguments) {
    for (int i = 0; i < arguments.length; i++) {
      if (method.method.getParameterTypes()[i] == Object.class && arguments[i] instanceof Record) {
        hidden.add(i + ":" + arguments[i].getClass().getSimpleName());
      }
    }
    return this;
  }

  private void inspect(Object bean, String path) throws IOException {
    Class<?> type = ClassUtils.getUserClass(bean);
    boolean isSubtype =
        !Values.isJdk(type.getSuperclass())
            || !Stream.of(type.getInterfaces()).allMatch(Values::isJdk);
    if (isSubtype && !type.isHidden() && !Proxy.isProxyClass(type)) {
      hidden.add(path + ":" + type.getSimpleName());
    }
    for (var group : HIDDEN.computeIfAbsent(type, Payload::hiddenFields).entrySet()) {
      for (Field field : group.getValue()) {
        Object value = ReflectionUtils.getField(field, bean);
        value = value instanceof BigDecimal number ? number.stripTrailingZeros() : value;
        String entry = path + "/" + field.getName() + "=" + STABLE.writeValueAsString(value);
        (group.getKey() ? hidden : assigned).add(entry);
      }
    }
  }

  /**
   * The simple values that Jackson neither writes nor ignores, by whether a constructor receives
   * them. A final field that none receives is the object's own, such as a trace ID.
   */
  private static Map<Boolean, List<Field>> hiddenFields(Class<?> type) {
    Set<String> parameters = new HashSet<>();
    for (var constructor : type.getDeclaredConstructors()) {
      Stream.of(constructor.getParameters()).forEach(p -> parameters.add(p.getName()));
    }
    var config = STABLE.getSerializationConfig();
    var bean = config.introspect(STABLE.constructType(type));
    var known =
        new HashSet<>(config.getDefaultPropertyIgnorals(type, bean.getClassInfo()).getIgnored());
    bean.findProperties().stream()
        .filter(p -> p.couldSerialize())
        .forEach(p -> known.add(p.getInternalName()));
    return Values.fields(type).stream()
        .filter(field -> !known.contains(field.getName()) && !type.isRecord())
        .filter(f -> parameters.contains(f.getName()) || !Modifier.isFinal(f.getModifiers()))
        .filter(field -> !field.isAnnotationPresent(JsonIgnore.class) && !Values.hasGetter(field))
        .filter(field -> BeanUtils.isSimpleProperty(field.getType()))
        .collect(Collectors.partitioningBy(field -> parameters.contains(field.getName())));
  }
}
