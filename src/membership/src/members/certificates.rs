//! The server's side of `rk certificate`: what is held by whom, and the steps from one authority to the next
//! ([`super::authority`]).

use super::authority::Step;
use super::gate::{Gate, Refusal};
use super::{CERTIFICATES_PATH, others};
use crate::join::certificates::{Held, short};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct Advance {
    pub step: Step,
    /// Also if somebody is left behind.
    #[serde(default)]
    pub force: bool,
}

/// All that `rk certificate check` shows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Certificates {
    /// Those that are trusted, the one that signs last.
    pub authorities: Vec<Held>,
    pub leaves: Vec<Held>,
}

impl Gate {
    /// Of this server alone, or of the whole cluster.
    pub async fn certificates(&self, here: bool) -> Result<Certificates, Refusal> {
        let mut leaves = (self.own_leaves)();
        if !here {
            leaves.extend(self.of_others().await.into_iter().flat_map(|(name, told)| match told {
                Ok(leaves) => leaves,
                Err(error) => {
                    tracing::debug!(server = %name, error = format!("{error:#}"), "a server does not tell of its certificates");
                    // A line of its own.
                    vec![Held { holder: format!("server {name}: does not answer"), end: None, authority: None }]
                }
            }));
            leaves.extend(self.joins.held_by_nodes().await.map_err(Refusal::Joins)?);
        }
        let trusted = self.ca.trusted();
        let authorities = trusted.iter().map(|der| Held::of("authority".to_owned(), &pki::leaf::pem(der), &self.ca));
        Ok(Certificates { authorities: authorities.collect(), leaves })
    }

    /// What the other servers hold, by name.
    async fn of_others(&self) -> Vec<(String, anyhow::Result<Vec<Held>>)> {
        let question = format!("{CERTIFICATES_PATH}?here");
        let told = others::ask::<Certificates>(&self.store, &self.credentials, &question).await.into_iter();
        told.map(|(name, told)| (name, told.map(|told| told.leaves))).collect()
    }

    /// Takes a step. The former authority is not dropped while somebody depends on it.
    pub async fn advance(&self, body: &[u8]) -> Result<(), Refusal> {
        let Advance { step, force } =
            serde_json::from_slice(body).map_err(|_| Refusal::Malformed("the request is malformed"))?;
        if step == Step::Successor {
            // One of a version that knows of one authority alone could let nobody in any more.
            let told = self.of_others().await.into_iter();
            let is_older = |told: &anyhow::Result<_>| told.as_ref().err().is_some_and(others::is_older);
            let older: Vec<_> = told.filter(|(_, told)| is_older(told)).map(|(name, _)| name).collect();
            if !older.is_empty() {
                return Err(Refusal::Older(older.join(", ")));
            }
        }
        if step == Step::Alone && !force {
            let newest = Some(short(self.ca.signer()));
            let leaves = self.certificates(false).await?.leaves.into_iter();
            let behind: Vec<_> = leaves.filter(|held| held.authority != newest).map(|held| held.holder).collect();
            if !behind.is_empty() {
                // Perhaps they were not asked: the server that was to do so may have been cut off.
                self.joins.ask_for_renewal(Timestamp::now(), newest.as_deref()).await.map_err(Refusal::Joins)?;
                return Err(Refusal::Behind(behind.join(", ")));
            }
        }
        let now = Timestamp::now();
        self.authority.advance(step, &self.tokens, &self.keys, now).await?;
        tracing::info!(?step, "the cluster's authority takes a step");
        if step != Step::Alone {
            self.joins.ask_for_renewal(now, None).await.map_err(Refusal::Joins)?;
        }
        Ok(())
    }
}
