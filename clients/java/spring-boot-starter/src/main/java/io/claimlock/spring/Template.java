package io.claimlock.spring;

import io.claimlock.Names;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.time.temporal.Temporal;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.apache.commons.logging.LogFactory;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.ParameterNameDiscoverer;
import org.springframework.expression.Expression;
import org.springframework.expression.ExpressionException;
import org.springframework.expression.ParserContext;
import org.springframework.expression.common.CompositeStringExpression;
import org.springframework.expression.spel.SpelNode;
import org.springframework.expression.spel.ast.BeanReference;
import org.springframework.expression.spel.ast.CompoundExpression;
import org.springframework.expression.spel.ast.InlineMap;
import org.springframework.expression.spel.ast.PropertyOrFieldReference;
import org.springframework.expression.spel.ast.VariableReference;
import org.springframework.expression.spel.standard.SpelExpression;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** An annotation attribute with SpEL expressions, validated against the method's parameters. */
final class Template {
  enum Use {
    KEY,
    SCOPE,
    LOCK,
    PAYLOAD
  }

  private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();
  private static final Pattern VARIABLE = Pattern.compile("(?:(?<!\\w)#|^\\{(?=\\w+}$))(\\w+)");
  private static final Pattern PATH = Pattern.compile("(\\w+)\\??\\.(\\w+).*");
  private static final Pattern BARE_SCOPE =
      Pattern.compile(
          "^#|^principal$|^T\\(|^@.*\\(|(?<![\\w.])(authentication|principal)\\??\\.(get[A-Z]\\w*|"
              + "name|principal|details|token|claims|\\w*ttributes|sub|subject|email|user|user[nN]ame|id|\\w+Id)\\b");

  private final AnnotatedMethod owner;
  private final Use use;
  private final String label;
  private final Map<String, Class<?>> variables = new HashMap<>();
  private final List<Expression> parts;

  Template(AnnotatedMethod owner, Use use, String text) {
    this.owner = owner;
    this.use = use;
    label = "has the " + use.name().toLowerCase(Locale.ROOT) + " \"" + text + "\", which ";
    String[] names = NAMES.getParameterNames(owner.method);
    for (int i = 0; i < owner.method.getParameterCount(); i++) {
      for (String name : List.of("a" + i, "p" + i, names == null ? "p" + i : names[i])) {
        variables.put(name, owner.method.getParameterTypes()[i]);
      }
    }
    try {
      var parsed =
          new SpelExpressionParser().parseExpression(text, ParserContext.TEMPLATE_EXPRESSION);
      parts =
          parsed instanceof CompositeStringExpression composite
              ? List.of(composite.getExpressions())
              : text.isEmpty() ? List.of() : List.of(parsed);
      require(use == Use.SCOPE || !parts.isEmpty(), "is empty");
      require(use != Use.KEY || text.contains("#{"), "needs an expression in #{...}");
      require(use != Use.PAYLOAD || parsed instanceof SpelExpression, "must be one #{...}");
      for (Expression part : parts) {
        if (part instanceof SpelExpression expression) {
          check(expression.getAST(), true);
        } else {
          checkLiteral(part.getExpressionString());
        }
      }
    } catch (ExpressionException e) {
      throw new IllegalStateException(owner + " " + label + "is invalid: " + e.getMessage(), e);
    }
  }

  static boolean isId(Class<?> type) {
    return Stream.of(CharSequence.class, UUID.class, Number.class, Enum.class, Temporal.class)
            .anyMatch(id -> id.isAssignableFrom(type))
        || ClassUtils.isPrimitiveWrapper(type);
  }

  Object evaluate(Object[] arguments) {
    return parts.getFirst().getValue(context(arguments));
  }

  /** A null or empty value is an error, because calls would share it. */
  String expand(Object[] arguments) {
    var context = context(arguments);
    var text = new StringBuilder();
    for (Expression part : parts) {
      Object id = Objects.requireNonNullElse(part.getValue(context), "");
      // An object's string form can differ for each retry.
      require(isId(id.getClass()), "is an object, not an ID");
      String value = id instanceof Enum<?> constant ? constant.name() : id.toString();
      boolean isNoOwner =
          use == Use.SCOPE
              && part instanceof SpelExpression
              && (value.isBlank() || Names.isPlaceholder(value));
      require(!value.isEmpty() && !isNoOwner, "has no value for " + part.getExpressionString());
      text.append(value);
    }
    return text.toString();
  }

  private MethodBasedEvaluationContext context(Object[] arguments) {
    return new MethodBasedEvaluationContext(new Caller(), owner.method, arguments, NAMES);
  }

  /** Written as for {@code @Cacheable} or {@code @PreAuthorize}, an expression is a constant. */
  private void checkLiteral(String text) {
    String problem =
        "looks like an expression; put it in #{...}, or keep the constant with " + asConstant(text);
    require(
        VARIABLE.matcher(text).results().noneMatch(m -> variables.containsKey(m.group(1))),
        problem);
    // A constant lock name excludes too much at worst, but a constant scope shares results.
    if (use == Use.SCOPE && parts.size() == 1) {
      var path = PATH.matcher(text);
      Class<?> type = path.matches() ? variables.get(path.group(1)) : null;
      boolean isOwner =
          type != null
              && accessors(type, path.group(2))
                  .anyMatch(t -> t != void.class && t != boolean.class && !t.isEnum());
      isOwner |=
          isId(ClassUtils.resolvePrimitiveIfNecessary(variables.getOrDefault(text, Object.class)));
      require(!isOwner && !BARE_SCOPE.matcher(text).find(), problem);
    }
    // Resolving it would rename the locks and keys that earlier releases hold.
    require(
        !text.contains("${"),
        "has a ${...} placeholder that is not resolved; pass its value as an argument, or keep the"
            + " current name with "
            + asConstant(text));
    if (text.contains("{")
        || (parts.size() == 1 && variables.containsKey(text.split("\\.", 2)[0]))) {
      LogFactory.getLog(Template.class).warn(owner + " " + label + problem);
    }
  }

  private static String asConstant(String text) {
    return "#{'" + text.replace("'", "''") + "'}";
  }

  private void check(SpelNode node, boolean isOnRoot) {
    String name = node.toStringAST();
    require(!(node instanceof BeanReference), "cannot use a bean; pass the value as an argument");
    if (node instanceof VariableReference && !name.equals("#this")) {
      require(
          variables.containsKey(name.substring(1)),
          "uses the unknown variable " + name + "; name a parameter, and compile with -parameters");
    } else if (isOnRoot && node instanceof PropertyOrFieldReference) {
      require(
          Caller.HAS_SECURITY && name.matches("authentication|principal"),
          "uses the unknown name " + name + "; a parameter starts with #");
    }
    boolean isChain = node instanceof CompoundExpression;
    if (isChain
        && node.getChild(0) instanceof VariableReference variable
        && node.getChild(1) instanceof PropertyOrFieldReference step) {
      Class<?> type = variables.getOrDefault(variable.toStringAST().substring(1), Object.class);
      // With any other type, a subclass may have the property.
      require(
          !type.isRecord() || accessors(type, step.getName()).findAny().isPresent(),
          "uses the unknown property " + step.getName());
    }
    for (int i = 0; i < node.getChildCount(); i++) {
      check(node.getChild(i), isOnRoot && !(isChain && i > 0) && !(node instanceof InlineMap));
    }
  }

  /** The types of the getters and the field with a property's name. */
  private static Stream<Class<?>> accessors(Class<?> type, String name) {
    return Stream.concat(
        Stream.of(type.getMethods())
            .filter(method -> method.getParameterCount() == 0)
            .filter(method -> method.getName().matches("(?i)(get|is)?" + Pattern.quote(name)))
            .map(Method::getReturnType),
        Stream.ofNullable(ReflectionUtils.findField(type, name)).map(Field::getType));
  }

  private void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalStateException(owner + " " + label + problem);
    }
  }
}
