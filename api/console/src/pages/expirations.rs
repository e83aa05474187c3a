//! The overview's list of the certificates that expire next, except the short-lived ones of nodes
//! and tasks.

use maud::{Html, html};
use time::OffsetDateTime;
use waxseal_client::Error;

use super::{certificates::newest_certificate, payloads::Kind};
use crate::{
    context::Context,
    html::{capitalized, dates, link, note},
};

/// Maximum number of certificates shown. It applies separately to expired and valid certificates.
const MAX_SHOWN: usize = 5;

#[derive(Debug, Default)]
struct Expiration {
    end: String,
    name: String,
    description: String,
    /// The kind and ID of the secret or config that holds the certificate.
    object: Option<(Kind, String)>,
    is_unused: bool,
}

pub(super) async fn list(cx: &Context<'_>) -> Result<Html, Error> {
    let (root, users, secrets, configs) = tokio::try_join!(
        cx.read_as_admin(cx.api.root_status()),
        cx.read_as_admin(cx.api.users()),
        stored(cx, Kind::Secret),
        stored(cx, Kind::Config),
    )?;
    let users = users.iter().filter_map(|user| {
        Some(Expiration {
            end: newest_certificate(user)?.expires_at.0.clone(),
            name: user.name.clone(),
            description: "User".to_owned(),
            ..Expiration::default()
        })
    });
    let authorities = root.certificates.iter().map(|ca| Expiration {
        end: ca.expires_at.0.clone(),
        name: capitalized(&format!("{} for {}", ca.kind, ca.signs_for)),
        description: "CA".to_owned(),
        ..Expiration::default()
    });
    let all = users.chain(authorities).chain(secrets).chain(configs);
    Ok(html! {
        @for it in select(all, cx.now) {
            @let (page, id) = it.object.as_ref().map_or(("", ""), |it| (it.0.noun(), &it.1));
            div.entry data-id={ (it.description) (it.name) } {
                div {
                    (link(cx, page, id, &it.name))
                    (note(&it.description))
                    @if it.is_unused { (note("Unused")) }
                }
                div { (dates::expiration(cx, &it.end)) }
            }
        }
        p.more.muted {
            a href="certificates" { "Node and service certificates" }
            " renew automatically, and so do certificates from an ACME source."
        }
    })
}

/// Returns the certificates in secrets or configs that could make the list.
async fn stored(cx: &Context<'_>, kind: Kind) -> Result<Vec<Expiration>, Error> {
    let all = cx.read_as_admin(cx.api.stored_certificates(kind)).await?;
    let all = all.into_iter().filter_map(|certificate| {
        Some(Expiration {
            end: certificate.expires_at?.0,
            name: String::new(),
            description: format!("Certificate in a {}", kind.noun()),
            object: Some((kind, certificate.id)),
            is_unused: certificate.unused,
        })
    });
    let mut selected = select(all, cx.now);
    let ids = Vec::from_iter(
        selected
            .iter()
            .filter_map(|it| Some(&*it.object.as_ref()?.1)),
    );
    if ids.is_empty() {
        return Ok(selected);
    }
    for object in cx.api.payloads(kind).filters(&[("id", &ids)]).await? {
        let key = Some((kind, object.id));
        if let Some(found) = selected.iter_mut().find(|it| it.object == key) {
            found.name = object.spec.name;
        }
    }
    Ok(selected)
}

/// Chooses what to show, earliest first. A certificate that is unused or has already expired never
/// displaces a valid certificate that is in use.
fn select(all: impl Iterator<Item = Expiration>, now: OffsetDateTime) -> Vec<Expiration> {
    let mut all = Vec::from_iter(all.filter_map(|it| Some((dates::parse(&it.end)?, it))));
    all.sort_by_key(|(end, it)| (it.is_unused, *end));
    let (expired, valid): (Vec<_>, Vec<_>) = all.into_iter().partition(|(end, _)| *end <= now);
    let expired = expired.into_iter().filter(|(_, it)| !it.is_unused);
    let valid = valid.into_iter().take(MAX_SHOWN);
    let mut shown = Vec::from_iter(expired.take(MAX_SHOWN).chain(valid));
    shown.sort_by_key(|(end, _)| *end);
    shown.into_iter().map(|(_, it)| it).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_less_urgent_hides_a_certificate_that_is_in_use() {
        let now = time::macros::datetime!(2026-03-01 12:00 UTC);
        let certificate = |year, is_unused| Expiration {
            end: format!("{year}-01-01T00:00:00Z"),
            is_unused,
            ..Expiration::default()
        };
        for (year, is_unused, count) in [(2025, true, 1), (2025, false, 6), (2027, true, 5)] {
            let others = (0..2 * MAX_SHOWN).map(|_| certificate(year, is_unused));
            let shown = select(others.chain([certificate(2028, false)]), now);
            assert_eq!(shown.len(), count, "{shown:?}");
            assert!(shown[count - 1].end.starts_with("2028"), "{shown:?}");
        }
    }
}
