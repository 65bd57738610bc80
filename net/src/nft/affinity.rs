//! Carries session affinity over to a rebuilt table, in which the endpoints have other IDs.

use std::collections::HashMap;

use super::encode::TableRef;
use super::model::{Action, Ruleset, SetName};
use super::render::endpoint_chain;
use crate::netlink::nftables::{Batch, Element, Target};
use crate::netlink::{self, Nftables, attributes};

/// Elements per netlink message.
const CHUNK: usize = 400;

/// The keys that the existing table's clients have in `desired`, each with its remaining milliseconds. An endpoint is
/// identified by the comment of the rule that records its clients.
pub(super) async fn read(
    connection: &Nftables,
    TableRef { family, table }: TableRef<'_>,
    desired: &Ruleset,
) -> netlink::Result<Vec<(Vec<u8>, u64)>> {
    const KEY: u16 = 1;
    const EXPIRATION: u16 = 5;
    let rules = desired.chains.values().filter_map(|chain| chain.rules.first());
    let endpoints: HashMap<&str, u32> = rules
        .filter_map(|rule| match rule.action {
            Action::UpdateAffinity { endpoint, .. } => Some((rule.comment.as_deref()?, endpoint)),
            _ => None,
        })
        .collect();
    if endpoints.is_empty() {
        return Ok(Vec::new());
    }
    let rules = connection.rules(family, table).await?.into_iter();
    let successors: HashMap<String, u32> =
        rules.filter_map(|rule| Some((rule.chain, *endpoints.get(rule.comment?.as_str())?))).collect();
    let lists = connection.elements(family, table, SetName::Affinity.as_str()).await?;
    let clients = lists.iter().flat_map(|list| attributes::read(list)).filter_map(|(_, element)| {
        let (endpoint, client) = attributes::find(attributes::find(element, KEY)?, KEY)?.split_first_chunk()?;
        let successor = successors.get(&endpoint_chain(u32::from_ne_bytes(*endpoint)))?;
        let remaining = u64::from_be_bytes(*attributes::find(element, EXPIRATION)?.first_chunk()?);
        (remaining > 0).then(|| ([&successor.to_ne_bytes(), client].concat(), remaining))
    });
    Ok(clients.collect())
}

pub(super) fn append(batch: Batch, place: TableRef<'_>, clients: &[(Vec<u8>, u64)]) -> Batch {
    let elements =
        clients.iter().map(|(key, remaining)| Element { key, last: None, target: Target::Timeout(*remaining) });
    let set = (place.table, SetName::Affinity.as_str());
    elements.collect::<Vec<_>>().chunks(CHUNK).fold(batch, |batch, chunk| batch.add_elements(place.family, set, chunk))
}
