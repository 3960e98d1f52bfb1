package io.claimlock.spring;

import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationConfig;
import com.fasterxml.jackson.databind.ser.BeanSerializerModifier;
import com.fasterxml.jackson.databind.type.CollectionType;
import com.google.common.collect.Lists;
import com.google.common.collect.Maps;
import com.google.common.collect.Streams;
import java.util.Collection;
import java.util.Collections;
import java.util.EnumSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.Spliterator;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.messaging.Message;
import org.springframework.util.ClassUtils;

/**
 * Removes from an argument's JSON what changes with a restart or a redelivery, and nothing else.
 */
final class StableForm extends BeanSerializerModifier {
  private static final Pattern DELIVERY_HEADER =
      Pattern.compile(
          "id|timestamp|deliveryAttempt|(reply|error)Channel|acknowledgmentCallback|sourceData|x-delivery-count"
              + "|traceparent|tracestate|b3|(kafka_|amqp_|jms_|JMSX|Sqs_)(?!.*(Topic|Key|type)$).*");

  private final ObjectMapper elements;

  StableForm(ObjectMapper elements) {
    this.elements = elements;
  }

  @Override
  public JsonSerializer<?> modifyCollectionSerializer(
      SerializationConfig config,
      CollectionType type,
      BeanDescription bean,
      JsonSerializer<?> serializer) {
    return type.isTypeOrSubTypeOf(Set.class) && !type.isTypeOrSubTypeOf(EnumSet.class)
        ? new Json.Prepared(type, serializer, (set, parent) -> sorted((Set<?>) set))
        : serializer;
  }

  @Override
  public JsonSerializer<?> modifySerializer(
      SerializationConfig config, BeanDescription bean, JsonSerializer<?> serializer) {
    Class<?> type = bean.getBeanClass();
    JavaType any = config.constructType(Object.class);
    if (Json.hasInterface(type, "org.springframework.messaging.Message"::equals)) {
      return new Json.Prepared(
          any,
          null,
          (value, parent) -> {
            var message = (Message<?>) value;
            Map<String, Object> headers =
                Maps.filterKeys(
                    message.getHeaders(), DELIVERY_HEADER.asMatchPredicate().negate()::test);
            return Map.of("payload", message.getPayload(), "headers", headers);
          });
    }
    if (type.getName().equals("org.apache.kafka.clients.consumer.ConsumerRecord")) {
      return new Json.Prepared(
          any,
          null,
          (value, parent) -> {
            var record = (ConsumerRecord<?, ?>) value;
            List<Object> parts = Lists.newArrayList(record.topic(), record.key(), record.value());
            for (var header : record.headers()) {
              if (!DELIVERY_HEADER.matcher(header.key()).matches()) {
                parts.add(Collections.singletonMap(header.key(), header.value()));
              }
            }
            return parts;
          });
    }
    return serializer;
  }

  /** Sorts only a set whose order differs between JVMs, so that others keep their fingerprints. */
  private Collection<?> sorted(Set<?> set) {
    boolean isUnstable =
        !set.spliterator().hasCharacteristics(Spliterator.ORDERED)
            && (set.getClass().getName().startsWith("java.util.ImmutableCollections")
                || set.stream().anyMatch(e -> Values.contains(e, StableForm::hasIdentityHash)));
    if (!isUnstable) {
      return set;
    }
    try {
      return set.stream()
          .map(element -> Maps.immutableEntry(sortKey(element), element))
          .sorted(Map.Entry.comparingByKey())
          .map(Map.Entry::getValue)
          .toList();
    } catch (IllegalArgumentException e) {
      // An element may be writable only as part of its parent.
      return set;
    }
  }

  /** Enums sort as in an EnumSet. */
  @SuppressWarnings("EnumOrdinal")
  private String sortKey(Object element) {
    return element instanceof Enum<?> constant
        ? Character.toString(constant.ordinal())
        : unordered(elements.valueToTree(element));
  }

  /** An element can contain sets and maps, whose order must not affect its position. */
  private static String unordered(JsonNode node) {
    Stream<String> parts =
        node.isObject()
            ? node.properties().stream().map(e -> e.getKey() + ":" + unordered(e.getValue()))
            : Streams.stream(node).map(StableForm::unordered);
    return node.isContainerNode() ? parts.sorted().toList().toString() : node.toString();
  }

  private static boolean hasIdentityHash(Object value) {
    Class<?> owner = ClassUtils.getMethod(value.getClass(), "hashCode").getDeclaringClass();
    return owner == Object.class || owner == Enum.class;
  }
}
