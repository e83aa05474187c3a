//! Checks that the workspace's dependencies follow the rules in `.deny.toml`.
//!
//! cargo-deny reads the same file. This test works without cargo-deny and without a network, so it
//! checks everything except advisories. An unrecognized rule fails the test.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;
use waxseal_tests::run;

const LIMIT: Duration = Duration::from_secs(60);
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rules {
    graph: Graph,
    licenses: Licenses,
    bans: Bans,
    sources: Sources,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Graph {
    targets: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Licenses {
    allow: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Bans {
    multiple_versions: Deny,
    deny: Vec<Named>,
    skip: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    #[serde(rename = "crate")]
    spec: String,
    reason: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Sources {
    unknown_registry: Deny,
    unknown_git: Deny,
}

/// The only lint level in use.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Deny {
    Deny,
}

struct Package {
    name: String,
    version: String,
    license: String,
    source: Option<String>,
}

impl Package {
    /// Returns true if a spec such as `name@1.2` matches this package.
    fn is(&self, spec: &str) -> bool {
        let (name, version) = spec.split_once('@').unwrap_or((spec, ""));
        let rest = self.version.strip_prefix(version);
        self.name == name
            && rest
                .is_some_and(|rest| version.is_empty() || rest.is_empty() || rest.starts_with('.'))
    }
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn rules() -> Result<Rules> {
    let text = fs::read_to_string(root().join(".deny.toml"))?;
    Ok(toml::from_str(&text)?)
}

/// Runs Cargo in the workspace, without a network, and returns its output.
fn cargo<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<String> {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .current_dir(root())
        .args(arguments)
        .args(["--locked", "--offline"]);
    // Unifying features across the workspace would hide what each package needs.
    command.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    let output = run(&mut command, LIMIT)?;
    ensure!(output.code == 0, "{command:?}: {}", output.err());
    Ok(output.out())
}

/// Returns the crates that `cargo build SELECTION` compiles for the supported platforms, each as
/// `NAME vVERSION [FEATURES]`.
fn compiled(selection: &[&str]) -> Result<BTreeSet<String>> {
    let targets = rules()?.graph.targets;
    let targets = targets.iter().flat_map(|target| ["--target", target]);
    let tree = [
        "tree",
        "--edges=normal,build",
        "--prefix=none",
        "--format={p} [{f}]",
    ];
    let tree = cargo(
        tree.into_iter()
            .chain(targets)
            .chain(selection.iter().copied()),
    )?;
    let lines = tree.lines().filter(|line| !line.is_empty());
    Ok(lines
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect())
}

/// Returns every locked package that a build for these targets uses, including test dependencies.
fn packages(targets: &[String]) -> Result<Vec<Package>> {
    let targets = targets
        .iter()
        .flat_map(|target| ["--filter-platform", target]);
    let metadata = cargo(
        ["metadata", "--format-version=1"]
            .into_iter()
            .chain(targets),
    )?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let packages = metadata["packages"].as_array().context("no packages")?;
    let packages = packages.iter().map(|package| Package {
        name: text(&package["name"]),
        version: text(&package["version"]),
        license: text(&package["license"]),
        source: package["source"].as_str().map(str::to_owned),
    });
    Ok(packages.collect())
}

#[test]
#[ignore = "needs the crates of all platforms (cargo fetch); run tests/run"]
fn dependencies_keep_the_rules() -> Result<()> {
    let rules = rules()?;
    let packages = packages(&rules.graph.targets)?;
    ensure!(packages.len() > 100, "{} packages only", packages.len());
    // No other level can be parsed, so all three settings are `deny`.
    let Sources {
        unknown_registry: Deny::Deny,
        unknown_git: Deny::Deny,
    } = rules.sources;
    let Deny::Deny = rules.bans.multiple_versions;
    let mut faults = Vec::new();
    for package in &packages {
        let Package { name, version, .. } = package;
        if !licensed(&package.license, &rules.licenses.allow)? {
            faults.push(format!("{name} {version}: licence {}", package.license));
        }
        if let Some(ban) = rules.bans.deny.iter().find(|ban| package.is(&ban.spec)) {
            faults.push(format!("{name} {version} is banned: {}", ban.reason));
        }
        if package
            .source
            .as_deref()
            .is_some_and(|source| source != REGISTRY)
        {
            faults.push(format!("{name} {version} comes from {:?}", package.source));
        }
    }
    faults.extend(duplicates(&packages, &rules.bans.skip));
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// Reports packages that have several versions and aren't skipped, and skip entries that match
/// nothing.
fn duplicates(packages: &[Package], skip: &[Named]) -> Vec<String> {
    let mut versions = BTreeMap::<&str, Vec<&str>>::new();
    for package in packages {
        if !skip.iter().any(|skip| package.is(&skip.spec)) {
            versions
                .entry(&package.name)
                .or_default()
                .push(&package.version);
        }
    }
    let several = versions.iter().filter(|(_, versions)| versions.len() > 1);
    let several = several.map(|(name, versions)| format!("{name}: {}", versions.join(", ")));
    let idle = skip.iter().filter(|skip| {
        let name = skip.spec.split('@').next().unwrap_or_default();
        let is_there = packages.iter().any(|package| package.is(&skip.spec));
        !is_there
            || packages
                .iter()
                .filter(|package| package.name == name)
                .count()
                < 2
    });
    several
        .chain(idle.map(|skip| format!("{} is skipped for nothing: {}", skip.spec, skip.reason)))
        .collect()
}

/// Returns true if the allowed licenses satisfy an SPDX expression.
fn licensed(expression: &str, allowed: &BTreeSet<String>) -> Result<bool> {
    // Some crates still use the pre-SPDX syntax.
    let text = expression
        .replace('/', " OR ")
        .replace('(', " ( ")
        .replace(')', " ) ");
    let words: Vec<&str> = text.split_whitespace().collect();
    let mut rest = words.as_slice();
    let met = any_of(&mut rest, allowed)?;
    ensure!(rest.is_empty(), "{expression:?} is no licence expression");
    Ok(met)
}

fn any_of(words: &mut &[&str], allowed: &BTreeSet<String>) -> Result<bool> {
    let mut met = all_of(words, allowed)?;
    while let ["OR", rest @ ..] = *words {
        *words = rest;
        met |= all_of(words, allowed)?;
    }
    Ok(met)
}

fn all_of(words: &mut &[&str], allowed: &BTreeSet<String>) -> Result<bool> {
    let mut met = one(words, allowed)?;
    while let ["AND", rest @ ..] = *words {
        *words = rest;
        met &= one(words, allowed)?;
    }
    Ok(met)
}

fn one(words: &mut &[&str], allowed: &BTreeSet<String>) -> Result<bool> {
    match *words {
        ["(", rest @ ..] => {
            *words = rest;
            let met = any_of(words, allowed)?;
            let [")", rest @ ..] = *words else {
                bail!("a licence expression is not closed");
            };
            *words = rest;
            Ok(met)
        }
        [license, "WITH", exception, rest @ ..] => {
            *words = rest;
            Ok(allowed.contains(&format!("{license} WITH {exception}")))
        }
        [license, rest @ ..] => {
            *words = rest;
            Ok(allowed.contains(*license))
        }
        [] => bail!("no licence is named"),
    }
}

#[test]
fn the_check_finds_what_it_is_to_find() -> Result<()> {
    let allowed =
        BTreeSet::from(["MIT", "ISC", "Apache-2.0 WITH LLVM-exception"].map(str::to_owned));
    for (expression, met) in [
        ("MIT", true),
        ("GPL-3.0", false),
        ("GPL-3.0 OR MIT", true),
        ("GPL-3.0/MIT", true),
        ("MIT AND GPL-3.0", false),
        ("(GPL-3.0 OR MIT) AND ISC", true),
        ("MIT AND (GPL-3.0 OR BSD-3-Clause)", false),
        ("Apache-2.0 WITH LLVM-exception", true),
        ("Apache-2.0", false),
    ] {
        ensure!(licensed(expression, &allowed)? == met, "{expression}");
    }
    for expression in ["", "MIT OR", "(MIT", "MIT ISC"] {
        ensure!(licensed(expression, &allowed).is_err(), "{expression:?}");
    }
    let package = |name: &str, version: &str| Package {
        name: name.to_owned(),
        version: version.to_owned(),
        license: String::new(),
        source: None,
    };
    let skip = |spec: &str| Named {
        spec: spec.to_owned(),
        reason: "test".to_owned(),
    };
    let two = [package("a", "0.2.1"), package("a", "0.21.0")];
    ensure!(duplicates(&two, &[]).len() == 1);
    ensure!(duplicates(&two, &[skip("a@0.2")]).is_empty());
    ensure!(duplicates(&two, &[skip("a@0.2"), skip("a@0.3"), skip("b")]).len() == 2);
    Ok(())
}

#[test]
#[ignore = "needs the crates of all platforms (cargo fetch); run tests/run"]
fn the_product_does_not_depend_on_its_tests() -> Result<()> {
    let product = compiled(&["--package=waxseal"])?;
    let tokio = product.iter().find(|line| line.starts_with("tokio v"));
    let tokio = tokio.context("the product has no tokio")?;
    ensure!(
        !tokio.contains("test-util"),
        "the product enables a test feature: {tokio}"
    );
    let is_for_tests = |line: &&String| line.starts_with("waxseal-test");
    ensure!(
        !product.iter().any(|line| is_for_tests(&line)),
        "{product:#?}"
    );
    // A plain `cargo build` selects all members.
    let is_in_product = |line: &str| product.iter().any(|other| name(other) == name(line));
    let workspace = compiled(&[])?;
    let is_added = |line: &&String| !is_in_product(line);
    let is_empty = |line: &String| line.starts_with("waxseal-") && line.ends_with("[]");
    let added = workspace.iter().filter(is_added);
    let added: Vec<_> = added.filter(|line| !is_empty(line)).collect();
    ensure!(
        added.is_empty(),
        "`cargo build` compiles more than the product: {added:#?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the crates of all platforms (cargo fetch); run tests/run"]
fn the_demo_and_the_tests_share_their_build() -> Result<()> {
    let (demo, tests) = (compiled(&[])?, compiled(&["--edges=dev"])?);
    ensure!(tests.len() > demo.len(), "{tests:#?}");
    let rebuilt = demo.difference(&tests);
    let rebuilt: Vec<_> = rebuilt
        .filter(|line| !line.starts_with("waxseal-test"))
        .collect();
    ensure!(
        rebuilt.is_empty(),
        "the tests enable more features of {rebuilt:#?}; add them to tests/features/Cargo.toml"
    );
    Ok(())
}

fn name(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

#[test]
#[ignore = "needs the crates of all platforms (cargo fetch); run tests/run"]
fn pure_crates_do_not_depend_on_io_crates() -> Result<()> {
    const IO: [&str; 5] = ["tokio", "tonic", "axum", "hyper", "openraft"];
    const PURE: [&str; 6] = [
        "waxseal-text",
        "waxseal-key-exchange",
        "waxseal-ca",
        "waxseal-autolock",
        "waxseal-secrets",
        "waxseal-cluster",
    ];
    for pure in PURE {
        for line in compiled(&["--package", pure])? {
            let name = name(&line);
            // Only `waxseal-cluster` may depend on crates outside its own directory.
            let is_allowed = name == pure
                || (pure, name) == ("waxseal-ca", "waxseal-key-exchange")
                || (pure == "waxseal-cluster" && PURE.contains(&name));
            let is_forbidden = IO.contains(&name) || (name.starts_with("waxseal") && !is_allowed);
            ensure!(!is_forbidden, "{pure} depends on {line}");
        }
    }
    Ok(())
}
