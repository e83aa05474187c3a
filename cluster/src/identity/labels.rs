//! The `waxseal.identity` service labels.

use std::{collections::BTreeMap, ops::RangeInclusive};

use waxseal_secrets::{Kind, TargetError, parse_duration, target_path};

use super::{
    DIRECTORY, MAX_TOKEN_FILES, check_audiences,
    names::{MAX_NAMES, NameRules, dns_name, is_reserved},
};
use crate::{
    Refusal, State,
    objects::{
        ContainerSpec, FileOwner, IdentitySettings, Mount, ServiceSpec, config_reference::Target,
    },
};

/// The service label that turns identities on, and the prefix of their other labels.
pub const LABEL: &str = "waxseal.identity";
/// From one minute to 90 days. Certificates can't be revoked, so they mustn't last longer.
pub(super) const LIFETIME_SECS: RangeInclusive<u64> = 60..=90 * 24 * 60 * 60;
const MAX_TOKEN_NAME_BYTES: usize = 64;

/// Returns the identity that a service's new tasks get. Invalid labels, which only an earlier
/// release can have accepted, don't turn it on.
pub fn settings_of(spec: &ServiceSpec) -> Option<Box<IdentitySettings>> {
    parse(spec).ok().flatten().map(Box::new)
}

impl State {
    /// Checks a service's identity labels. `old` is the spec that it replaces.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] for the first problem found.
    pub fn check_identity_labels(
        &self,
        spec: &ServiceSpec,
        old: Option<&ServiceSpec>,
    ) -> Result<(), Refusal> {
        let container = spec.task().container();
        if let Some((key, _)) = own_labels(&container.labels).next() {
            return Err(Refusal::invalid(format!(
                "{key:?} is set as a container label, but it must be a service label; use \
                 `--label`, or `deploy.labels` in a stack file"
            )));
        }
        let Some(settings) = parse(spec).map_err(Refusal::invalid)? else {
            return Ok(());
        };
        check_targets(container)?;
        // A suffix that was removed doesn't block updates. Its names are left out with a warning.
        let known = old.and_then(settings_of).unwrap_or_default().dns_names;
        let rules = NameRules::new(self, &spec.annotations().name);
        let mut added = settings.dns_names.iter().filter(|it| !known.contains(it));
        added.try_for_each(|name| rules.check_extra_name(name))
    }
}

fn own_labels(labels: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    labels.iter().filter(|(key, _)| is_identity_label(key))
}

/// Returns true for [`LABEL`] and the labels below it.
pub fn is_identity_label(key: &str) -> bool {
    let rest = key.strip_prefix(LABEL);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn parse(spec: &ServiceSpec) -> Result<Option<IdentitySettings>, String> {
    let annotations = spec.annotations();
    let (mut settings, mut is_on) = (IdentitySettings::default(), false);
    for (key, value) in own_labels(&annotations.labels) {
        let expected = |what: &str| format!("the label {key:?} must be {what}, not {value:?}");
        let flag = || value.parse().map_err(|_| expected("true or false"));
        match &key[LABEL.len()..] {
            "" => is_on = flag()?,
            _ if !annotations.labels.contains_key(LABEL) => {
                return Err(format!(
                    "the label {key:?} has no effect without `{LABEL}=true`; add that label, or \
                     remove this one"
                ));
            }
            ".pkcs12" => settings.pkcs12 = flag()?,
            ".lifetime" => {
                let secs = parse_duration(value).map(|span| span.as_secs());
                let secs = secs.filter(|secs| LIFETIME_SECS.contains(secs));
                settings.lifetime_secs =
                    secs.ok_or_else(|| expected("a duration from 1m to 90d, such as 72h"))?;
            }
            ".owner" => {
                settings.owner = Some(owner(value).ok_or_else(|| expected("a numeric UID[:GID]"))?);
            }
            ".dns" => {
                let what = format!("up to {MAX_NAMES} comma-separated DNS names without wildcards");
                settings.dns_names = dns_names(value).ok_or_else(|| expected(&what))?;
            }
            rest => add_token(&mut settings, key, rest.strip_prefix(".jwt."), value)?,
        }
    }
    if !is_on {
        return Ok(None);
    }
    if is_reserved(&annotations.name) {
        return Err(format!(
            "a service named {} can't have an identity, because nodes use that name to recognize \
             each other; use another name",
            annotations.name
        ));
    }
    let user = spec.task().container().user.as_str();
    let uid = user.split_once(':').map_or(user, |(uid, _)| uid);
    settings.owner = (settings.owner).or_else(|| owner(user).or_else(|| owner(uid)));
    Ok(Some(settings))
}

fn add_token(
    settings: &mut IdentitySettings,
    key: &str,
    name: Option<&str>,
    audience: &str,
) -> Result<(), String> {
    let name = name.ok_or_else(|| {
        format!(
            "the label {key:?} is unknown; after `{LABEL}.`, use lifetime, owner, dns, pkcs12, or \
             jwt.NAME"
        )
    })?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=MAX_TOKEN_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(format!(
            "the label {key:?} has an invalid token name; use up to {MAX_TOKEN_NAME_BYTES} \
             letters, digits, hyphens, and underscores"
        ));
    }
    check_audiences(&[audience.to_owned()])
        .map_err(|error| format!("the label {key:?} must be set to an audience: {error}"))?;
    settings.tokens.insert(name.to_owned(), audience.to_owned());
    if settings.tokens.len() > MAX_TOKEN_FILES {
        return Err(format!(
            "a service can have at most {MAX_TOKEN_FILES} `{LABEL}.jwt` labels; request more \
             tokens through the Workload API"
        ));
    }
    Ok(())
}

fn owner(text: &str) -> Option<FileOwner> {
    // Docker Engine accepts IDs up to 2^31 - 1.
    let id = |text: &str| u32::try_from(text.parse::<i32>().ok()?).ok();
    let (uid, gid) = text.split_once(':').unwrap_or((text, "0"));
    Some(FileOwner {
        uid: id(uid)?,
        gid: id(gid)?,
    })
}

/// Returns the names sorted, so that reordering them doesn't replace tasks.
fn dns_names(text: &str) -> Option<Vec<String>> {
    let names = text.split(',').map(|name| dns_name(name.trim()));
    let mut names: Vec<String> = names.collect::<Option<_>>()?;
    names.sort();
    names.dedup();
    (names.len() <= MAX_NAMES).then_some(names)
}

/// The identity directory is read-only, so nothing else can be mounted in it.
fn check_targets(container: &ContainerSpec) -> Result<(), Refusal> {
    let secrets = container.secrets.iter().filter_map(|it| it.file.as_ref());
    let secrets = secrets.map(|file| target_path(Kind::Secret, &file.name));
    let configs = container.configs.iter().filter_map(|it| match &it.target {
        Some(Target::File(file)) => Some(target_path(Kind::Config, &file.name)),
        _ => None,
    });
    let mounts = container.mounts.iter();
    let mounts = mounts.map(mount_path);
    let is_inside = |path: &String| {
        // In most images, /var/run is a link to /run.
        let rest = path.trim_prefix("/var");
        let rest = rest.strip_prefix(DIRECTORY);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    // Docker Engine can't create the directory in a read-only mount. It also sorts mounts by depth,
    // so a mount at the longer path to the same parent could cover the identity.
    let parents = container.mounts.iter().filter_map(|mount| {
        let path = mount_path(mount).ok()?;
        (path == "/var/run/secrets" || (path == "/run/secrets" && mount.readonly)).then_some(path)
    });
    let targets = secrets.chain(configs).chain(mounts).flatten();
    match targets.filter(is_inside).chain(parents).next() {
        Some(path) => Err(Refusal::invalid(format!(
            "the target {path:?} conflicts with the identity's files in {DIRECTORY}; choose \
             another target"
        ))),
        None => Ok(()),
    }
}

/// Normalizes a mount's target. It's absolute, like a config's, but may end with a slash.
fn mount_path(mount: &Mount) -> Result<String, TargetError> {
    target_path(Kind::Config, mount.target.trim_end_matches(['/', '.']))
}
