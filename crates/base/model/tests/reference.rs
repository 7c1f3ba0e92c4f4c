//! `docs/application.md` is made from the schema of an Application's spec.

use std::fmt::Write as _;

use krake_model::ApplicationSpec;
use serde_json::Value;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/application.md");
/// The width of a line, less the mark of a list.
const COLUMNS: usize = 98;
const HEAD: &str = "# Application

Every field of an Application's `spec`. This page is generated from the schema that nodes serve, so
`kubectl explain application.spec` says the same. [The life of an application](lifecycle.md)
explains the status.
";

fn wrap(text: &str) -> String {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.chars().count() + word.chars().count() < COLUMNS => {
                *line += &format!(" {word}")
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

fn type_of(schema: &Value) -> String {
    if let Some(words) = schema["enum"].as_array() {
        let words: Vec<String> = words
            .iter()
            .filter_map(Value::as_str)
            .map(|word| format!("`{word}`"))
            .collect();
        return words.join(" or ");
    }
    match schema["type"].as_str() {
        Some("array") => format!("list of {}", type_of(&schema["items"])),
        Some("object") if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_of(&schema["additionalProperties"]))
        }
        None if schema["x-kubernetes-int-or-string"] == true => "integer or string".to_owned(),
        other => other.unwrap_or("any value").to_owned(),
    }
}

fn describe(page: &mut String, path: &str, schema: &Value) -> std::fmt::Result {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        let is_required = schema["required"]
            .as_array()
            .is_some_and(|all| all.iter().any(|one| one == name));
        let level = if path.matches('.').count() == 1 {
            "##"
        } else {
            "###"
        };
        let required = if is_required { ", required" } else { "" };
        writeln!(
            page,
            "\n{level} `{path}`\n\nType: {}{required}",
            type_of(field)
        )?;
        for paragraph in field["description"]
            .as_str()
            .into_iter()
            .flat_map(|text| text.split("\n\n"))
        {
            let items: Vec<String> = paragraph.split("\n - ").map(wrap).collect();
            writeln!(page, "\n{}", items.join("\n- "))?;
        }
        describe(page, &path, field)?;
        describe(page, &format!("{path}[]"), &field["items"])?;
    }
    Ok(())
}

#[test]
fn the_reference_has_every_field() {
    let mut page = HEAD.to_owned();
    describe(&mut page, "spec", ApplicationSpec::schema()).unwrap();
    if std::env::var_os("KRAKE_WRITE").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(PAGE).is_ok_and(|stored| stored == page);
    assert!(
        is_current,
        "run: KRAKE_WRITE=1 cargo test -p krake-model reference"
    );
}
