package io.claimlock.spring;

import com.google.common.collect.Sets;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.net.URL;
import java.sql.Timestamp;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.Date;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.hibernate.Hibernate;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StringUtils;

/** Inspects objects through their fields, which show what their JSON and their equals may omit. */
final class Values {
  private static final boolean HAS_HIBERNATE =
      ClassUtils.isPresent("org.hibernate.Hibernate", Values.class.getClassLoader());

  /** The pairs that are being compared, so that a cycle ends. */
  private final IdentityHashMap<Object, Object> open = new IdentityHashMap<>();

  private final boolean isLenient;

  private Values(boolean isLenient) {
    this.isLenient = isLenient;
  }

  /** A Hibernate proxy has another class than its entity, and empty fields. */
  static Object unproxy(Object value) {
    return HAS_HIBERNATE && isLoaded(value) ? Hibernate.unproxy(value) : value;
  }

  private static boolean isLoaded(Object value) {
    return !HAS_HIBERNATE || Hibernate.isInitialized(value);
  }

  static boolean hasGetter(Field field) {
    String name = StringUtils.capitalize(field.getName());
    return ClassUtils.hasMethod(field.getDeclaringClass(), "get" + name)
        || ClassUtils.hasMethod(field.getDeclaringClass(), "is" + name);
  }

  private static boolean isBookkeeping(Field field) {
    return Modifier.isTransient(field.getModifiers())
        || (field.getType() == int.class && field.getName().matches("(?i).*hash(code)?"))
        || (Modifier.isPrivate(field.getModifiers())
            && !ClassUtils.hasMethod(field.getDeclaringClass(), field.getName())
            && Stream.of(field.getAnnotations())
                .map(annotation -> annotation.annotationType().getSimpleName())
                .anyMatch(name -> name.matches("Id|Version|(Creat|Update|LastModified).*")));
  }

  @SuppressWarnings("ReferenceEquality")
  static boolean isJdk(Class<?> type) {
    return type.getClassLoader() == null
        || type.getClassLoader() == ClassLoader.getPlatformClassLoader();
  }

  /** The fields that hold an object's state, without caches and instrumentation. */
  static List<Field> fields(Class<?> type) {
    List<Field> fields = new ArrayList<>();
    ReflectionUtils.doWithFields(
        type,
        fields::add,
        field ->
            !isJdk(field.getDeclaringClass())
                && !Modifier.isStatic(field.getModifiers())
                && !field.getName().startsWith("$")
                && (!isBookkeeping(field) || hasGetter(field))
                && field.trySetAccessible());
    return fields;
  }

  /** Whether the value, or anything that it refers to, matches. */
  static boolean contains(Object value, Predicate<Object> test) {
    Set<Object> seen = Sets.newIdentityHashSet();
    List<Object> queue = new ArrayList<>(Collections.singleton(value));
    for (int i = 0; i < queue.size(); i++) {
      Object next = unproxy(queue.get(i));
      if (next != null && seen.add(next)) {
        if (test.test(next)) {
          return true;
        }
        // Iterating over an ORM's collection could load it.
        if (isJdk(next.getClass()) || !(next instanceof Collection || next instanceof Map)) {
          queue.addAll(parts(next));
        }
      }
    }
    return false;
  }

  /**
   * Describes where a copy differs, without quoting any value. Returns null if it does not.
   *
   * @param isLenient whether to accept what Jackson annotations or an untyped container explain
   */
  static String difference(Object original, Object copy, boolean isLenient) {
    return new Values(isLenient).difference(original, copy, null);
  }

  @SuppressWarnings("ReferenceEquality") // Cycles are detected by identity.
  private String difference(Object original, Object copy, JacksonAnnotations enclosing) {
    Object a = unproxy(original);
    Object b = isLenient && !open.isEmpty() ? retype(copy, a) : copy;
    if (a == b || !isLoaded(a) || (b != null && open.get(a) == b)) {
      return null;
    }
    if (a == null || b == null || kind(a) != kind(b)) {
      return " changes from " + name(a) + " to " + name(b);
    }
    List<?> left = parts(a);
    List<?> right = parts(b);
    if (left.size() != right.size() || (left.isEmpty() && !isSameLeaf(a, b))) {
      return " changes its value";
    }
    boolean isUnordered = a instanceof Set || a instanceof Map;
    List<Field> fields = left.isEmpty() ? List.of() : fields(kind(a));
    open.put(a, b);
    try {
      for (int i = 0; i < left.size(); i++) {
        Object part = left.get(i);
        var annotations =
            i < fields.size()
                ? new JacksonAnnotations(a.getClass(), fields.get(i), enclosing)
                : enclosing;
        String found = difference(part, right.get(i), annotations);
        if (found != null
            && !(isUnordered
                && right.stream()
                    .anyMatch(other -> difference(part, other, annotations) == null))) {
          if (i >= fields.size()) {
            return found;
          }
          if (!isLenient || !annotations.explain(part, right.get(i))) {
            return "." + fields.get(i).getName() + found;
          }
        }
      }
      return null;
    } finally {
      open.remove(a);
    }
  }

  /** Converts an untyped container's JSON value to the original's class, to compare their data. */
  private static Object retype(Object copy, Object original) {
    boolean isJson =
        copy instanceof Map
            || copy instanceof List
            || copy instanceof String
            || copy instanceof Number;
    if (!isJson || original == null || kind(original) == kind(copy)) {
      return copy;
    }
    try {
      return ExactJson.MAPPER.convertValue(copy, kind(original));
    } catch (IllegalArgumentException e) {
      return copy;
    }
  }

  private static boolean isSameLeaf(Object a, Object b) {
    // URL.equals resolves host names, and AtomicLong and StringBuilder have no equals.
    if (a instanceof URL
        || a instanceof Number
        || a instanceof CharSequence
        || a instanceof AtomicBoolean) {
      return a.toString().equals(b.toString());
    }
    if (a instanceof Date) {
      return b.equals(a) && !(a instanceof Timestamp time && time.getNanos() % 1_000_000 != 0);
    }
    boolean isStateless =
        a.getClass() == Object.class
            || (!(a instanceof Enum) && !a.getClass().getModule().isNamed());
    return isStateless || a instanceof Collection || Objects.deepEquals(a, b);
  }

  private static List<?> parts(Object value) {
    if (value instanceof Collection<?> collection) {
      return collection.stream().toList();
    } else if (value instanceof Map<?, ?> map) {
      return map.entrySet().stream().map(e -> Arrays.asList(e.getKey(), e.getValue())).toList();
    } else if (value instanceof Map.Entry<?, ?> entry) {
      return Arrays.asList(entry.getKey(), entry.getValue());
    } else if (value instanceof Object[] array) {
      return Arrays.asList(array);
    } else if (value instanceof Optional<?> optional) {
      return optional.stream().toList();
    } else if (value instanceof AtomicReference<?> reference) {
      return Collections.singletonList(reference.get());
    } else if (value instanceof Enum || isJdk(value.getClass())) {
      return List.of();
    }
    return fields(value.getClass()).stream().map(f -> ReflectionUtils.getField(f, value)).toList();
  }

  /** The implementation of these types is not part of a value. */
  private static Class<?> kind(Object value) {
    return Stream.<Class<?>>of(Set.class, Collection.class, Map.class, Map.Entry.class, Date.class)
        .filter(type -> type.isInstance(value))
        .findFirst()
        .orElse(value.getClass());
  }

  private static String name(Object value) {
    return value == null ? "null" : kind(value).getSimpleName();
  }
}
