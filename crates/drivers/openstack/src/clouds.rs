//! Reads `clouds.yaml` and `secure.yaml`.

use std::path::{Path, PathBuf};

use reqwest::Url;
use serde_json::{Value, json};

/// One entry of `clouds.yaml`. It has no `Debug`, because it holds a secret.
pub(crate) struct Cloud {
    /// The file and the entry, for messages.
    pub(crate) origin: String,
    /// Where Keystone issues tokens.
    pub(crate) tokens_url: Url,
    /// The body of the request for a token.
    pub(crate) login: Value,
    pub(crate) region: Option<String>,
    pub(crate) interface: String,
    pub(crate) cacert: Option<PathBuf>,
    pub(crate) verifies: bool,
}

/// Finds a file where the `openstack` command does.
fn search(variable: &str, stem: &str) -> Option<PathBuf> {
    let path = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let own = path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config")));
    let directories = [
        Some(".".into()),
        own.map(|own| own.join("openstack")),
        Some("/etc/openstack".into()),
    ];
    let mut files = directories
        .into_iter()
        .flatten()
        .flat_map(|directory| ["yaml", "yml"].map(|end| directory.join(format!("{stem}.{end}"))));
    path(variable).or_else(|| files.find(|file| file.exists()))
}

fn read_yaml(path: &Path) -> Result<Value, String> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    // The parser's own message quotes the file, and so may show a password.
    serde_saphyr::from_str(&text).map_err(|error| {
        let line = error.location().map(|at| format!(" in line {}", at.line()));
        format!(
            "{} is not valid YAML{}",
            path.display(),
            line.unwrap_or_default()
        )
    })
}

fn merge(base: &mut Value, over: &Value) {
    match over {
        Value::Object(fields) if base.is_object() => fields
            .iter()
            .for_each(|(key, value)| merge(&mut base[key], value)),
        Value::Null => {}
        other => *base = other.clone(),
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

fn login(entry: &Value) -> Result<Value, String> {
    let field = |key: &str| scalar(&entry["auth"][key]);
    let by = |kind: &str, key: &str| field(key).map(|value| json!({kind: value}));
    let domain = |of: &str| {
        let own = by("id", &format!("{of}_domain_id"))
            .or_else(|| by("name", &format!("{of}_domain_name")));
        let shared = by("id", "domain_id")
            .or_else(|| by("name", "domain_name"))
            .or_else(|| by("id", "default_domain"));
        own.or(shared).unwrap_or_else(|| json!({"id": "default"}))
    };
    let named =
        |of: &str, key: &str| field(key).map(|name| json!({"name": name, "domain": domain(of)}));
    let user = by("id", "user_id")
        .or_else(|| named("user", "username"))
        .ok_or("needs auth.username");
    let default =
        field("application_credential_secret").map_or("password", |_| "applicationcredential");
    match entry["auth_type"]
        .as_str()
        .unwrap_or(default)
        .trim_start_matches("v3")
    {
        "applicationcredential" => {
            let by_name =
                || Some(json!({"name": field("application_credential_name")?, "user": user.ok()?}));
            let mut credential = by("id", "application_credential_id")
                .or_else(by_name)
                .ok_or("needs auth.application_credential_id")?;
            credential["secret"] = field("application_credential_secret")
                .ok_or("needs auth.application_credential_secret")?
                .into();
            Ok(
                json!({"auth": {"identity": {"methods": ["application_credential"], "application_credential": credential}}}),
            )
        }
        "password" => {
            let mut user = user?;
            user["password"] = field("password")
                .ok_or("needs auth.password, there or in secure.yaml")?
                .into();
            let project = by("id", "project_id").or_else(|| by("id", "tenant_id"));
            let project = project
                .or_else(|| named("project", "project_name"))
                .or_else(|| named("project", "tenant_name"));
            let project = project.ok_or("needs auth.project_name or auth.project_id")?;
            Ok(
                json!({"auth": {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": {"project": project}}}),
            )
        }
        other => Err(format!(
            "has auth_type `{other}`, which krake-node does not support: use an application credential"
        )),
    }
}

impl Cloud {
    /// Reads an entry. For a `file` that is named, `secure.yaml` is looked for only next to it.
    pub(crate) fn read(file: Option<&Path>, name: Option<&str>) -> Result<Self, String> {
        let secure = match file {
            Some(file) => Some(file.with_file_name("secure.yaml")).filter(|path| path.exists()),
            None => search("OS_CLIENT_SECURE_FILE", "secure"),
        };
        let file = file
            .map(Path::to_owned)
            .or_else(|| search("OS_CLIENT_CONFIG_FILE", "clouds"));
        let file = file.ok_or("there is no clouds.yaml in the current directory, ~/.config/openstack or /etc/openstack: set `clouds_file`")?;
        let mut all = read_yaml(&file)?;
        if let Some(secure) = secure {
            merge(&mut all, &read_yaml(&secure)?);
        }
        let names: Vec<&str> = all["clouds"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| &**name)
            .collect();
        let name = match (name, &names[..]) {
            (_, []) => return Err(format!("{} has no entry under `clouds`", file.display())),
            (None, [only]) => only,
            (Some(name), _) if names.contains(&name) => name,
            _ => {
                return Err(format!(
                    "set `cloud` to one of the entries of {}: {}",
                    file.display(),
                    names.join(", ")
                ));
            }
        };
        let (entry, origin) = (
            &all["clouds"][name],
            format!("cloud `{name}` of {}", file.display()),
        );
        let base = crate::text(&entry["auth"]["auth_url"])
            .trim_end_matches('/')
            .trim_end_matches("/v3");
        let url = Url::parse(&format!("{base}/v3/auth/tokens"))
            .ok()
            .filter(|url| !base.is_empty() && matches!(url.scheme(), "http" | "https"));
        let interface = entry["interface"]
            .as_str()
            .or(entry["endpoint_type"].as_str())
            .unwrap_or("public");
        let first_region = &entry["regions"][0];
        Ok(Self {
            tokens_url: url.ok_or_else(|| {
                format!("{origin} needs auth.auth_url, such as https://keystone.example.org/v3")
            })?,
            login: login(entry).map_err(|why| format!("{origin} {why}"))?,
            region: [&entry["region_name"], first_region, &first_region["name"]]
                .into_iter()
                .find_map(scalar),
            interface: interface.trim_end_matches("URL").to_owned(),
            cacert: scalar(&entry["cacert"]).map(|path| file.with_file_name("").join(path)),
            verifies: entry["verify"] != false && entry["insecure"] != true,
            origin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(clouds: &str, secure: &str, name: Option<&str>) -> Result<Cloud, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("clouds.yaml");
        std::fs::write(&file, clouds).unwrap();
        std::fs::write(directory.path().join("secure.yaml"), secure).unwrap();
        Cloud::read(Some(&file), name)
    }

    #[test]
    fn a_password_may_be_in_secure_yaml() {
        let clouds = "clouds: {a: {auth: {auth_url: 'https://k.example/identity/', username: u, project_name: p, user_domain_name: D}, region_name: R, interface: internalURL, cacert: /ca.pem}}";
        let cloud = read(clouds, "clouds: {a: {auth: {password: 1234}}}", None).unwrap();
        assert_eq!(
            cloud.tokens_url.as_str(),
            "https://k.example/identity/v3/auth/tokens"
        );
        assert_eq!(
            cloud.login["auth"]["identity"]["password"]["user"],
            json!({"name": "u", "domain": {"name": "D"}, "password": "1234"})
        );
        assert_eq!(
            (cloud.region.as_deref(), &*cloud.interface, cloud.verifies),
            (Some("R"), "internal", true)
        );
        assert_eq!(cloud.cacert, Some("/ca.pem".into()));
    }

    #[test]
    fn an_application_credential_has_no_scope() {
        let clouds = "clouds: {a: {auth_type: v3applicationcredential, verify: false, auth: {auth_url: 'https://k.example/v3', application_credential_id: i, application_credential_secret: s}}}";
        let cloud = read(clouds, "{}", Some("a")).unwrap();
        assert!(cloud.login["auth"]["scope"].is_null() && !cloud.verifies);
    }

    #[test]
    fn a_mistake_is_named_without_the_password() {
        for (clouds, expected) in [
            ("clouds: {a: {}, b: {}}", "clouds.yaml: a, b"),
            ("clouds: {a: {auth: {username: u}}}", "needs auth.auth_url"),
            (
                "clouds: {a: {auth: {auth_url: 'http://k.example', username: u}}}",
                "needs auth.password",
            ),
            (
                "clouds: {a: {auth_type: token, auth: {auth_url: 'http://k.example'}}}",
                "auth_type `token`",
            ),
            (
                "clouds: {a: {auth: {password: 'hunter2}}}",
                "not valid YAML",
            ),
        ] {
            let error = read(clouds, "{}", None).err().unwrap();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
