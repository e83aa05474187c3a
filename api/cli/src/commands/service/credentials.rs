//! Reads the registry credentials that `docker login` stores.
//!
//! They are held in ordinary strings, because the global allocator wipes freed memory.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE},
};
use http::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::timeout,
};
use waxseal_registry::{JsonError, read_json};
use zeroize::Zeroizing;

use crate::failure::Failure;

/// Maximum size of Docker's `config.json`, enough for thousands of registries.
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// Maximum size of a credential helper's response. A token is a few KiB.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;
/// Timeout for a credential helper, which may prompt the user.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// The key under which `docker login` stores Docker Hub credentials.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
/// Environment variable that holds the contents of a `config.json`, for jobs without a home
/// directory. It takes precedence over the file.
const VARIABLE: &str = "DOCKER_AUTH_CONFIG";
/// The username that helpers return when the secret is an identity token.
const TOKEN_USER: &str = "<token>";

/// The registry fields of `config.json`.
#[derive(Default, Deserialize)]
#[serde(default, rename = "ConfigFile", rename_all = "camelCase")]
pub(crate) struct Config {
    auths: BTreeMap<String, Entry>,
    creds_store: String,
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "AuthConfig")]
struct Entry {
    /// Base64 of `user:password`. Takes precedence over the next two fields, which Kubernetes sets.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// A credential helper's response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

/// Registry credentials in the format that engines expect.
#[derive(Default, Serialize)]
pub(crate) struct Credentials {
    username: String,
    password: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    identitytoken: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    registrytoken: String,
    serveraddress: String,
}

impl Config {
    /// Returns credentials from `config.json` itself. Older clients used URLs as registry keys.
    pub(crate) fn stored(&self, registry: &str) -> Result<Option<Credentials>, Failure> {
        let exact = self.auths.get_key_value(registry);
        let entry = exact.or_else(|| {
            self.auths
                .iter()
                .find(|(key, _)| host(key) == host(registry))
        });
        entry
            .map(|(key, entry)| entry.credentials(key))
            .transpose()
            .map(Option::flatten)
    }
}

impl Entry {
    fn credentials(&self, registry: &str) -> Result<Option<Credentials>, Failure> {
        let wrong = || {
            Failure::usage(format!("cannot read the credentials for {registry}"))
                .hint("run `docker logout` and `docker login` to store them again")
        };
        // The `base64` command inserts line breaks.
        let joined = Zeroizing::new(self.auth.replace(['\r', '\n'], ""));
        let decoded = Zeroizing::new(STANDARD.decode(&*joined).map_err(|_| wrong())?);
        let text = str::from_utf8(&decoded).map_err(|_| wrong())?;
        let (user, password) = match text {
            "" => (&*self.username, &*self.password),
            text => text.split_once(':').ok_or_else(wrong)?,
        };
        if user.is_empty() && self.identitytoken.is_empty() && self.registrytoken.is_empty() {
            return Ok(None);
        }
        Ok(Some(Credentials {
            username: user.to_owned(),
            password: password.trim_end_matches('\0').to_owned(),
            identitytoken: self.identitytoken.clone(),
            registrytoken: self.registrytoken.clone(),
            serveraddress: registry.to_owned(),
        }))
    }
}

impl Credentials {
    /// Reads the credentials for an image's registry.
    ///
    /// # Errors
    /// Fails if there are no credentials or they can't be read.
    pub(crate) async fn read(image: &str) -> Result<Credentials, Failure> {
        let registry = registry_of(image);
        if let Some(text) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty())
            && let Some(found) = parse_env_config(text.as_encoded_bytes())?.stored(registry)?
        {
            return Ok(found);
        }
        let path = config_path()?;
        let config = read(&path)?;
        let helper = config.cred_helpers.get(registry);
        let helper = helper.unwrap_or(&config.creds_store);
        let found = match helper.as_str() {
            "" => config.stored(registry)?,
            helper => query_helper(&format!("docker-credential-{helper}"), registry).await?,
        };
        found.ok_or_else(|| {
            Failure::usage(format!(
                "no credentials for {registry} were found in {}",
                path.display()
            ))
            .hint(
                "run `docker login` first, or omit --with-registry-auth if the image is public; \
                 to use another directory, set DOCKER_CONFIG",
            )
        })
    }

    /// Encodes the credentials as a header value.
    ///
    /// # Errors
    /// Doesn't fail for credentials that were read successfully.
    pub(crate) fn header(&self) -> Result<HeaderValue, Failure> {
        let mut value = HeaderValue::from_str(&self.encoded()?)
            .map_err(|_| Failure::usage("cannot encode the credentials"))?;
        value.set_sensitive(true);
        Ok(value)
    }

    fn from_helper_response(response: HelperResponse, registry: &str) -> Credentials {
        let registry = registry.to_owned();
        match response.username.as_str() {
            TOKEN_USER => Credentials {
                identitytoken: response.secret,
                serveraddress: registry,
                ..Credentials::default()
            },
            _ => Credentials {
                username: response.username,
                password: response.secret,
                serveraddress: registry,
                ..Credentials::default()
            },
        }
    }

    fn encoded(&self) -> Result<Zeroizing<String>, Failure> {
        let json = serde_json::to_vec(self).map(Zeroizing::new);
        let json = json
            .map_err(|error| Failure::usage(format!("cannot encode the credentials: {error}")))?;
        Ok(Zeroizing::new(URL_SAFE.encode(&*json)))
    }
}

/// Returns an image's registry, under the name that `docker login` uses.
fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some(("docker.io" | "index.docker.io", _)) | None => DOCKER_HUB,
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first,
        Some(_) => DOCKER_HUB,
    }
}

fn host(registry: &str) -> &str {
    let rest = registry
        .split_once("://")
        .map_or(registry, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

fn config_path() -> Result<PathBuf, Failure> {
    let dir = crate::context::docker_config_dir().ok_or_else(|| {
        Failure::usage("cannot look up registry credentials without a home directory")
            .hint("set HOME, or set DOCKER_CONFIG to the directory that contains config.json")
    })?;
    Ok(dir.join("config.json"))
}

/// Reads `config.json`. A missing file means no credentials.
fn read(path: &Path) -> Result<Config, Failure> {
    let wrong = |what: String| {
        Failure::usage(format!("cannot read {}: {what}", path.display()))
            .hint("`docker login` writes this file; to use another directory, set DOCKER_CONFIG")
    };
    let mut text = Zeroizing::new(Vec::new());
    match File::open(path) {
        Ok(file) => file
            .take(MAX_CONFIG_BYTES + 1)
            .read_to_end(&mut text)
            .map_err(|error| wrong(error.to_string()))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Config::default()),
        Err(error) => return Err(wrong(error.to_string())),
    };
    if text.len() as u64 > MAX_CONFIG_BYTES {
        return Err(wrong(format!("it is larger than {MAX_CONFIG_BYTES} bytes")));
    }
    parsed(&text).map_err(|error| wrong(error.to_string()))
}

/// Parses `config.json`. As in `docker`, an empty file means no credentials.
fn parsed(text: &[u8]) -> Result<Config, JsonError> {
    match read_json(text) {
        Err(JsonError::Empty) => Ok(Config::default()),
        read => read,
    }
}

pub(crate) fn parse_env_config(text: &[u8]) -> Result<Config, Failure> {
    parsed(text).map_err(|error| {
        Failure::usage(format!("cannot parse {VARIABLE}: {error}")).hint(
            "use the JSON format of Docker's config.json: {\"auths\": {\"REGISTRY\": {\"auth\": \
             …}}}",
        )
    })
}

/// Queries a credential helper. Returns `None` if it has no credentials for the registry.
async fn query_helper(program: &str, registry: &str) -> Result<Option<Credentials>, Failure> {
    run_credential_helper(Command::new(program), program, registry).await
}

async fn run_credential_helper(
    mut helper: Command,
    program: &str,
    registry: &str,
) -> Result<Option<Credentials>, Failure> {
    let wrong = |what: String| {
        Failure::usage(format!(
            "failed to get credentials for {registry} from {program}: {what}"
        ))
        .hint("this helper is configured in Docker's config.json, and `docker login` also uses it")
    };
    let failed = |error: io::Error| wrong(error.to_string());
    let asked = async {
        let mut helper = helper
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        if let Some(mut input) = helper.stdin.take() {
            // If the helper doesn't read its input, its exit code reports the problem.
            let _ = input.write_all(registry.as_bytes()).await;
        }
        let mut response = Zeroizing::new(Vec::new());
        if let Some(output) = helper.stdout.take() {
            let mut output = output.take(MAX_RESPONSE_BYTES);
            output.read_to_end(&mut response).await.map_err(failed)?;
        }
        Ok::<_, Failure>((helper.wait().await.map_err(failed)?, response))
    };
    let asked = timeout(HELPER_TIMEOUT, asked).await;
    let (status, response) = asked
        .map_err(|_| wrong(format!("no response within {} s", HELPER_TIMEOUT.as_secs())))??;
    if status.success() {
        let response =
            read_json(&response).map_err(|_| wrong("its response is malformed".to_owned()))?;
        return Ok(Some(Credentials::from_helper_response(response, registry)));
    }
    // All credential helpers print this message when they have no entry for the registry.
    if response.starts_with(b"credentials not found") {
        return Ok(None);
    }
    Err(wrong(status.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Config {
        parsed(text.as_bytes()).unwrap()
    }

    #[test]
    fn the_registry_is_the_first_part_that_looks_like_a_host() {
        for (image, registry) in [
            ("web", DOCKER_HUB),
            ("web:1", DOCKER_HUB),
            ("user/web", DOCKER_HUB),
            ("docker.io/user/web", DOCKER_HUB),
            ("localhost/web", "localhost"),
            ("10.0.0.1:5000/web@sha256:00", "10.0.0.1:5000"),
            ("registry.example/team/web:1", "registry.example"),
        ] {
            assert_eq!(registry_of(image), registry, "{image}");
        }
    }

    #[test]
    fn only_readable_credentials_of_the_same_registry_are_used() {
        let config = config(
            r#"{"auths": {"a.example": {"auth": "dXNlcg=="}, "b.example": {"auth": "?"},
                "c.example": {}, "d.example.org": {"auth": "dXNlcjpwYXNz"}}, "psFormat": "x"}"#,
        );
        for registry in ["a.example", "b.example"] {
            let failure = config.stored(registry).err().unwrap();
            assert!(failure.message.contains(registry), "{}", failure.message);
        }
        for registry in ["c.example", "d.example", "example.org", DOCKER_HUB] {
            assert!(config.stored(registry).unwrap().is_none(), "{registry}");
        }
    }

    #[test]
    fn credentials_are_found_by_name_and_by_url() {
        let config = config(
            r#"{"auths": {"a.example:5000": {"auth": "dXNlcjpwYTpzcw=="},
                "https://b.example/v1/": {"auth": "dXNlcjpwYXNz"},
                "https://index.docker.io/v1/": {"identitytoken": "t"}}}"#,
        );
        let found = |registry: &str| {
            let text = config.stored(registry).unwrap().unwrap().encoded().unwrap();
            String::from_utf8(URL_SAFE.decode(&*text).unwrap()).unwrap()
        };
        assert_eq!(
            found("a.example:5000"),
            r#"{"username":"user","password":"pa:ss","serveraddress":"a.example:5000"}"#
        );
        assert_eq!(
            found("b.example"),
            r#"{"username":"user","password":"pass","serveraddress":"https://b.example/v1/"}"#
        );
        assert_eq!(
            found(DOCKER_HUB),
            r#"{"username":"","password":"","identitytoken":"t","serveraddress":"https://index.docker.io/v1/"}"#
        );
    }

    #[test]
    fn all_of_dockers_forms_of_credentials_are_read() {
        for text in [
            r#"{"auths": {"r:1": {"username": "user", "password": "pa:ss"}}}"#,
            r#"{"auths": {"r:1": {"auth": "dXNlcjpwYTpzcw==", "username": "old"}}}"#,
            r#"{"auths": {"r:1": {"auth": "dXNlcjpw\r\nYTpzcw==\n"}}}"#,
            r#"{"Auths": {"r:1": {"Auth": "dXNlcjpwYTpzcw=="}}}"#,
            r#"{"auths": {"r:1": {"auth": "dXNlcjpwYTpzcw==", "identitytoken": null},
                "r:2": null}, "credsStore": null, "credHelpers": null}"#,
        ] {
            let found = config(text).stored("r:1").unwrap().unwrap();
            let found = (&*found.username, &*found.password);
            assert_eq!(found, ("user", "pa:ss"), "{text}");
        }
        let helpers = config(r#"{"CredHelpers": {"r:1": "x", "r:2": null}}"#).cred_helpers;
        assert_eq!((&*helpers["r:1"], &*helpers["r:2"]), ("x", ""));
    }

    #[test]
    fn without_a_login_there_are_no_credentials() {
        for text in [
            "",
            " \n",
            "null",
            r#"{"auths": null}"#,
            r#"{"auths": {"r:1": null}}"#,
            r#"{"auths": {"r:1": {"auth": null, "password": "p"}}}"#,
        ] {
            assert!(config(text).stored("r:1").unwrap().is_none(), "{text}");
        }
    }

    #[test]
    fn a_variable_that_cannot_be_read_is_named_without_its_content() {
        for text in ["secret", "{\"auths\": \"secret\"}", "[1]"] {
            let failure = parse_env_config(text.as_bytes()).err().unwrap();
            assert!(
                failure
                    .message
                    .starts_with(&format!("cannot parse {VARIABLE}")),
                "{}",
                failure.message
            );
            assert!(!failure.message.contains("secret"), "{}", failure.message);
        }
        let config = parse_env_config(br#"{"auths": {"r:1": {"registrytoken": "t"}}}"#).unwrap();
        let found = config.stored("r:1").unwrap().unwrap();
        assert_eq!((&*found.registrytoken, &*found.username), ("t", ""));
        assert!(config.stored("r:2").unwrap().is_none());
    }

    /// Runs `script` as a credential helper and returns the result.
    async fn helped(script: &str) -> Result<Option<Credentials>, String> {
        let mut helper = Command::new("sh");
        helper.args(["-c", script]);
        let response = run_credential_helper(helper, "docker-credential-x", "r.example:5000").await;
        response.map_err(|failure| failure.message)
    }

    #[tokio::test]
    async fn an_error_names_the_failed_helper() {
        let refused = |why: &str| {
            format!("failed to get credentials for r.example:5000 from docker-credential-x: {why}")
        };
        for (script, why) in [
            ("echo secret >&2; exit 1", "exit status: 1"),
            ("echo secret; exit 2", "exit status: 2"),
            ("kill -9 $$", "signal: 9 (SIGKILL)"),
            ("echo secret", "its response is malformed"),
            ("exit 0", "its response is malformed"),
        ] {
            let said = helped(script).await.err();
            assert_eq!(said, Some(refused(why)), "{script}");
        }
        assert!(helped("yes").await.is_err(), "an answer without an end");
        let missing = query_helper("docker-credential-nonesuch", "r")
            .await
            .err()
            .unwrap();
        assert!(missing.message.contains("docker-credential-nonesuch"));
        assert!(
            missing.message.contains("No such file"),
            "{}",
            missing.message
        );
    }

    #[tokio::test]
    async fn a_helper_gets_the_registry_in_dockers_form() {
        let none = "echo credentials not found in native keychain; exit 1";
        assert!(helped(none).await.unwrap().is_none());
        // With `sh -c`, the first argument after the script is `$0`.
        let script = r#"test "$0" = get || exit 9
            printf '{"ServerURL":"%s","Username":"u at %s","Secret":"pass"}' x "$(cat)""#;
        let found = helped(script).await.unwrap().unwrap();
        assert_eq!(found.username, "u at r.example:5000");
        assert_eq!(
            (&*found.password, &*found.serveraddress),
            ("pass", "r.example:5000")
        );
    }

    #[test]
    fn a_helper_gives_a_password_or_a_token() {
        let of = |text: &str| {
            Credentials::from_helper_response(serde_json::from_str(text).unwrap(), "r")
        };
        let password = of(r#"{"ServerURL": "r", "Username": "u", "Secret": "s"}"#);
        assert_eq!((&*password.username, &*password.password), ("u", "s"));
        let token = of(r#"{"Username": "<token>", "Secret": "s"}"#);
        assert_eq!((&*token.username, &*token.identitytoken), ("", "s"));
    }
}
