package io.claimlock.spring;

import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonProperty.Access;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.google.common.collect.Iterables;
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
import java.util.stream.Stream;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ConcurrentReferenceHashMap;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StringUtils;

/** What an {@link Idempotent} call is compared by. */
final class Payload {
  // Requests that differ only in a write-only property, such as a card token, are different.
  private static final ObjectMapper VERBATIM = Json.mapper(Access.WRITE_ONLY).build();
  private static final ObjectMapper STABLE =
      Json.mapper(Access.WRITE_ONLY)
          .addModule(new SimpleModule().setSerializerModifier(new StableForm(VERBATIM)))
          .build();
  private static final Map<Class<?>, List<Field>> HIDDEN = new ConcurrentReferenceHashMap<>();

  final byte[] json;
  private final Set<String> hidden = new TreeSet<>();

  Payload(AnnotatedMethod method, Object[] arguments) {
    // A selection is an object, so that it never matches the argument array of another call.
    Object value =
        method.payload.isEmpty()
            ? arguments
            : Map.of(
                "payload", method.payload.stream().map(part -> part.evaluate(arguments)).toList());
    var bytes = new ByteArrayOutputStream();
    try {
      STABLE.writeValue(
          new JsonGeneratorDelegate(STABLE.createGenerator(bytes)) {
            @Override
            public void writeStartObject(Object bean) throws IOException {
              boolean isArgument = currentValue() == arguments;
              super.writeStartObject(bean);
              var parent = getOutputContext().getParent();
              if (bean != null && !(bean instanceof Map) && !(bean instanceof JsonNode)) {
                inspect(
                    bean,
                    parent.pathAsPointer().toString(),
                    isArgument
                        && method.method.getParameterTypes()[parent.getCurrentIndex()]
                            == Object.class);
              }
            }
          },
          value);
    } catch (IOException e) {
      throw new UncheckedIOException(
          method + " cannot compare its arguments; select values with payload: " + e.getMessage(),
          e);
    }
    json = bytes.toByteArray();
  }

  /** The JSON that earlier releases sent for these arguments, or null if there is none. */
  static byte[] verbatim(Object[] arguments) {
    try {
      return VERBATIM.writeValueAsBytes(arguments);
    } catch (IOException e) {
      return null;
    }
  }

  /** What distinguishes arguments that have the same JSON: subtypes, and fields without getters. */
  String hiddenState() {
    return hidden.toString();
  }

  private void inspect(Object bean, String path, boolean isUntyped) throws IOException {
    Class<?> type = ClassUtils.getUserClass(bean);
    boolean isSubtype =
        isUntyped
            || !Values.isJdk(type.getSuperclass())
            || !Stream.of(type.getInterfaces()).allMatch(Values::isJdk);
    if (isSubtype && !type.isHidden() && !Proxy.isProxyClass(type)) {
      hidden.add(path + ":" + type.getSimpleName());
    }
    for (Field field : HIDDEN.computeIfAbsent(type, Payload::hiddenFields)) {
      Object value = ReflectionUtils.getField(field, bean);
      if (!Values.contains(value, part -> !isData(part))) {
        value = value instanceof BigDecimal number ? number.stripTrailingZeros() : value;
        hidden.add(path + "/" + field.getName() + "=" + STABLE.writeValueAsString(value));
      }
    }
  }

  private static String propertyName(String accessor) {
    return StringUtils.uncapitalize(accessor.replaceFirst("^(get|set|is)(?=[A-Z])", ""));
  }

  private static boolean isData(Object value) {
    return (BeanUtils.isSimpleProperty(value.getClass())
            && !value.getClass().getPackageName().endsWith(".atomic"))
        || value instanceof Record
        || (value instanceof List && Values.isJdk(value.getClass()));
  }

  /** The fields that a caller can set or a method can read, and that Jackson omits unasked. */
  private static List<Field> hiddenFields(Class<?> type) {
    var config = STABLE.getSerializationConfig();
    var bean = config.introspect(STABLE.constructType(type));
    Set<String> names = new HashSet<>();
    ReflectionUtils.doWithMethods(
        type,
        method -> names.add(propertyName(method.getName())),
        method -> !Modifier.isPrivate(method.getModifiers()));
    for (var constructor : type.getDeclaredConstructors()) {
      Stream.of(constructor.getParameters()).forEach(parameter -> names.add(parameter.getName()));
    }
    Set<String> known =
        new HashSet<>(
            config
                .getAnnotationIntrospector()
                .findPropertyIgnoralByName(config, bean.getClassInfo())
                .getIgnored());
    bean.findProperties().stream()
        .filter(property -> property.couldSerialize())
        .forEach(property -> known.add(property.getInternalName()));
    for (var member :
        Iterables.concat(bean.getClassInfo().fields(), bean.getClassInfo().memberMethods())) {
      if (member.hasAnnotation(JsonIgnore.class)) {
        known.addAll(List.of(member.getName(), propertyName(member.getName())));
      }
    }
    return Values.fields(type).stream()
        .filter(
            field -> names.contains(field.getName()) || !Modifier.isPrivate(field.getModifiers()))
        .filter(field -> !known.contains(field.getName()) && !field.isSynthetic())
        .toList();
  }
}
