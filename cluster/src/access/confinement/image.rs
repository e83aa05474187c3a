//! The rules for images.

use super::{Check, GrantKind, grants::quoted};
use crate::{
    State,
    access::Scope,
    objects::{Confinement, image::ImageReference, tasks::is_host_image},
};

/// The value of `--image` that empties the list of repositories. It is never stored.
pub(super) const ALL_IMAGES: &str = "*";
const FIELD: &str = "ContainerSpec.Image";
/// The engine shortens these repositories to `sha256:...`, which it then treats as an image ID.
const DIGEST_REPOSITORIES: [&str; 3] = [
    "docker.io/library/sha256",
    "docker.io/library/sha384",
    "docker.io/library/sha512",
];

/// The registries that a manager may reach at its own loopback or link-local addresses. Programs
/// at those addresses often trust every local caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalRegistries {
    /// An administrator chose the image, so there is no restriction.
    Any,
    /// Only these registries, as `host[:port]`.
    Granted(Vec<String>),
}

impl State {
    /// Returns the local registries for an image that a client with this scope may have chosen.
    /// An `--image` grant covers the registry that it names.
    pub fn local_registries(&self, scope: &Scope) -> LocalRegistries {
        let Scope::Stacks(stacks) = scope else {
            return LocalRegistries::Any;
        };
        let stacks = stacks.iter().filter_map(|stack| self.confinement(stack));
        let patterns = stacks.flat_map(|stack| stack.values(GrantKind::Image));
        let registries = patterns.filter_map(|pattern| Some(pattern.split_once('/')?.0.to_owned()));
        LocalRegistries::Granted(registries.collect())
    }
}

impl Check<'_> {
    pub(super) fn image(&mut self, stack: &Confinement, image: &str) {
        if is_host_image(image) {
            self.forbid(format!(
                "{FIELD}: native tasks (image host) can read the host's files"
            ));
        } else if is_image_id(image) {
            self.forbid(format!(
                "{FIELD}: an image ID can select any image on a node (use a name with a tag)"
            ));
        } else {
            self.repository(stack, image);
        }
    }

    /// Checks an image against the stack's repositories. A stack without any may use every image.
    pub(super) fn repository(&mut self, stack: &Confinement, image: &str) {
        if stack.values(GrantKind::Image).next().is_none() {
            return;
        }
        let Some(repository) = ImageReference::parse(image).map(repository) else {
            return self.forbid(format!("{FIELD}: the reference is not valid"));
        };
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => repository.starts_with(prefix),
            None => repository == pattern,
        };
        if !stack.values(GrantKind::Image).any(matches) {
            let problem = format!("{FIELD}: repository {} isn't granted", quoted(&repository));
            self.suggest(stack, (GrantKind::Image, &repository), problem);
        }
    }
}

/// Returns the canonical form of a repository, or of a prefix that is followed by `/*`.
pub(super) fn pattern(text: &str) -> Option<String> {
    let untagged = |text: &str| {
        let reference = ImageReference::parse(text)?;
        (reference.tag.is_none() && reference.digest.is_none()).then(|| repository(reference))
    };
    match text.strip_suffix("/*") {
        None if text == ALL_IMAGES => Some(text.to_owned()),
        // With two more components, the prefix never gets Docker Hub's implicit `library/`.
        Some(prefix) => {
            let example = untagged(&format!("{prefix}/x/x"))?;
            Some(format!("{}*", example.strip_suffix("x/x")?))
        }
        None => untagged(text),
    }
}

/// Returns a repository's full name, such as `docker.io/library/nginx`.
fn repository(reference: ImageReference<'_>) -> String {
    let path = reference.path;
    match reference.registry() {
        "docker.io" if !path.contains('/') => format!("docker.io/library/{path}"),
        registry => format!("{registry}/{path}"),
    }
}

/// Returns true if an engine could resolve this text as an image ID or an ID prefix.
fn is_image_id(image: &str) -> bool {
    let repository = ImageReference::parse(image).map(repository);
    image.bytes().all(|byte| byte.is_ascii_hexdigit())
        || repository.is_some_and(|name| DIGEST_REPOSITORIES.contains(&name.as_str()))
}
