//! Generates `docs/openapi.json` from the descriptors, and checks it for drift.

mod constraints;

use super::request::is_admin;
use crate::rpc::descriptors::{POOL, is_unary};
use crate::rpc::reference::{assert_current, comment};
use claimlock_common::json_bytes::{Form, PlainField};
use prost_reflect::{Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use std::collections::BTreeMap;

type Entries = BTreeMap<String, Value>;

fn describe(mut schema: Value, text: &str) -> Value {
    if !text.is_empty() {
        // OpenAPI 3.0 ignores the siblings of a reference.
        if schema.get("$ref").is_some() {
            schema = json!({"allOf": [schema]});
        }
        schema["description"] = text.trim().into();
    }
    schema
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn schema(kind: &Kind, schemas: &mut Entries) -> Value {
    let (name, definition) = match kind {
        Kind::String => return json!({"type": "string"}),
        Kind::Bytes => return json!({"type": "string", "format": "byte"}),
        Kind::Bool => return json!({"type": "boolean"}),
        Kind::Int32 => return json!({"type": "integer", "format": "int32"}),
        Kind::Int64 => return json!({"type": "string", "format": "int64"}),
        Kind::Message(m) if m.name() == "Timestamp" => {
            return json!({"type": "string", "format": "date-time"});
        }
        Kind::Message(m) if m.name() == "Duration" => {
            return json!({"type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$", "example": "30s"});
        }
        Kind::Message(m) if !m.is_map_entry() => (m.name(), object(m, schemas)),
        Kind::Enum(e) => {
            let (mut text, mut names) = (comment(&e.parent_file(), e.path()), Vec::new());
            for value in e.values() {
                let meaning = comment(&e.parent_file(), value.path());
                text += &format!("\n* `{}` {meaning}", value.name());
                names.push(value.name().to_owned());
            }
            (
                e.name(),
                describe(json!({"type": "string", "enum": names}), &text),
            )
        }
        other => panic!("add the OpenAPI type of {other:?}"),
    };
    schemas.insert(name.to_owned(), definition);
    reference(name)
}

fn object(message: &MessageDescriptor, schemas: &mut Entries) -> Value {
    let (file, mut properties) = (message.parent_file(), Entries::new());
    for field in message.fields() {
        let mut value = schema(&field.kind(), schemas);
        if field.is_list() {
            value = json!({"type": "array", "items": value});
        }
        let (name, text) = (field.json_name(), comment(&file, field.path()));
        let value = constraints::apply(&field, describe(value, &text));
        properties.insert(name.to_owned(), value);
        for plain in PlainField::all_in(message.name()).filter(|plain| plain.target == name) {
            let (mut value, form) = match plain.form {
                Form::Text => (json!({"type": "string"}), "plain text"),
                Form::Json => (json!({}), "any JSON value"),
            };
            value["writeOnly"] = true.into();
            let text = format!("Sets `{name}` from {form}. Send only one form of it.");
            let value = constraints::apply(&field, describe(value, &text));
            properties.insert(plain.json_name.to_owned(), value);
        }
    }
    let mut schema = json!({"type": "object", "properties": properties});
    let required = message.fields().filter(constraints::is_required);
    let required = Vec::from_iter(required.map(|field| field.json_name().to_owned()));
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    let mut text = comment(&file, message.path());
    for oneof in message.oneofs().filter(|oneof| oneof.fields().len() > 1) {
        let names = Vec::from_iter(oneof.fields().map(|field| field.json_name().to_owned()));
        let mut count = "At most";
        if oneof.name() == "resolution" {
            count = "Exactly";
            schema["oneOf"] = names.iter().map(|it| json!({"required": [it]})).collect();
        }
        let (names, meaning) = (names.join(", "), comment(&file, oneof.path()));
        text += &format!("\n\n{count} one of these is set: {names}. {meaning}");
    }
    // Responses stay open, because later versions may add fields.
    if message.name().ends_with("Request") {
        schema["additionalProperties"] = false.into();
    }
    describe(schema, &text)
}

fn operation(method: &MethodDescriptor, schemas: &mut Entries) -> Value {
    let [input, output] =
        [method.input(), method.output()].map(|m| schema(&Kind::Message(m), schemas));
    let content = |schema: Value| json!({"application/json": {"schema": schema}});
    let version = json!({"type": "string", "enum": ["1"], "default": "1"});
    let timeout = json!({"type": "integer", "format": "int64", "minimum": 1});
    json!({
        "operationId": method.name(),
        "tags": [method.parent_service().name()],
        "description": comment(&method.parent_file(), method.path()),
        "parameters": [
            {"name": "Connect-Protocol-Version", "in": "header", "required": is_admin(method), "schema": version},
            {"name": "Connect-Timeout-Ms", "in": "header", "schema": timeout},
        ],
        "requestBody": {"required": true, "content": content(input)},
        "responses": {
            "200": {"description": "Any outcome, not only a grant.", "content": content(output)},
            "default": {"description": "An error.", "content": content(reference("ConnectError"))},
        },
    })
}

/// One entry per line.
fn lines(entries: &Entries) -> String {
    let lines = entries
        .iter()
        .map(|(name, value)| format!("  \"{name}\": {value}"));
    format!("{{\n{}\n}}", Vec::from_iter(lines).join(",\n"))
}

#[test]
fn reference_matches_the_protos() {
    let text = json!({"type": "string"});
    let debug = json!({"type": "object", "additionalProperties": true});
    let detail =
        json!({"type": "object", "properties": {"type": text, "value": text, "debug": debug}});
    let error =
        json!({"code": text, "message": text, "details": {"type": "array", "items": detail}});
    let error = json!({"type": "object", "required": ["code"], "properties": error});
    let mut schemas = Entries::from([("ConnectError".to_owned(), error)]);
    let (mut paths, mut tags) = (Entries::new(), Vec::new());
    for service in POOL
        .services()
        .filter(|each| each.package_name() == "claimlock.v1")
    {
        let text = comment(&service.parent_file(), service.path());
        tags.push(describe(json!({"name": service.name()}), &text));
        for method in service.methods().filter(is_unary) {
            let path = format!("/{}/{}", service.full_name(), method.name());
            paths.insert(path, json!({"post": operation(&method, &mut schemas)}));
        }
    }
    let (tags, paths, schemas) = (json!(tags), lines(&paths), lines(&schemas));
    let document = format!(
        r#"{{"openapi": "3.0.3",
"info": {{"title": "Claimlock", "version": "v1", "description": "Generated by `make generate`. Do not edit."}},
"servers": [{{"url": "http://127.0.0.1:7420"}}],
"security": [{{}}, {{"bearer": []}}],
"tags": {tags},
"paths": {paths},
"components": {{"securitySchemes": {{"bearer": {{"type": "http", "scheme": "bearer"}}}},
"schemas": {schemas}}}}}
"#
    );
    serde_json::from_str::<Value>(&document).expect("valid JSON");
    assert_current("docs/openapi.json", &document);
}
