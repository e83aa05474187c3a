//! `waxseal identity bundle` and `oidc`, which export what verifiers need.

use std::{
    fs::{self, DirBuilder, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};

use clap::ValueEnum;
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, shown},
};

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum BundleFormat {
    /// The roots in PEM format, as in a task's ca.crt
    #[default]
    Pem,
    /// The roots and token keys as a SPIFFE bundle
    Spiffe,
    /// The token keys as a JSON Web Key Set
    Jwks,
    /// The token keys in PEM format
    JwtPem,
    /// All of the above, as fields of a JSON object
    Json,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Don't add these roots to a system or browser trust store, or to --tlscacert. Anyone who can create a
service can get a certificate from them.")]
pub(crate) struct BundleArgs {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: BundleFormat,
}

#[derive(Debug, clap::Args)]
pub(crate) struct OidcArgs {
    /// The directory that your web host serves at the issuer URL; it's created if necessary
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub(super) async fn bundle(client: &Client, args: &BundleArgs) -> Result<(), Failure> {
    let bundle = client.identity_bundle().await?;
    let text = match args.format {
        BundleFormat::Pem => bundle.pem,
        BundleFormat::Spiffe => bundle.spiffe,
        BundleFormat::Jwks => bundle.jwks,
        BundleFormat::Json => return output::json(&bundle),
        BundleFormat::JwtPem => return output::public_keys(&bundle.jwt_pem),
    };
    output::line(text.trim_end())
}

pub(super) async fn oidc(client: &Client, args: &OidcArgs) -> Result<(), Failure> {
    let bundle = client.identity_bundle().await?;
    if bundle.issuer.is_empty() {
        return Err(Failure::refused("no issuer URL is set").hint(
            "run `waxseal identity update --issuer URL` with the URL at which you will serve these \
             files",
        ));
    }
    let files = [
        ("keys.json", &bundle.jwks),
        (".well-known/openid-configuration", &bundle.discovery),
    ];
    for (name, content) in files {
        let path = args.directory.join(name);
        replace_public_file(&path, content).map_err(|error| {
            Failure::refused(format!("cannot write {}: {error}", path.display()))
        })?;
        let issuer = shown(&bundle.issuer);
        output::line(format!(
            "wrote {}; serve it at {issuer}/{name}",
            path.display()
        ))?;
    }
    Ok(())
}

/// Replaces a file atomically, because a web server may be serving it.
fn replace_public_file(path: &Path, content: &str) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    let missing = directory
        .ancestors()
        .take_while(|path| !path.exists() && path.file_name().is_some());
    for new in missing.collect::<Vec<_>>().into_iter().rev() {
        DirBuilder::new().mode(0o755).create(new)?;
        // The web server must be able to read the files, whatever the umask is.
        fs::set_permissions(new, Permissions::from_mode(0o755))?;
    }
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    writeln!(file, "{}", content.trim_end())?;
    file.as_file()
        .set_permissions(Permissions::from_mode(0o644))?;
    file.as_file().sync_all()?;
    file.persist(path).map(drop).map_err(|error| error.error)
}
