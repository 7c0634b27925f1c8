//! Nodes tell each other their loads, and whether the cluster balances itself.
//!
//! Each second, each node tells one other node. So news reaches all after a few seconds, and the traffic of a node does not
//! grow with the cluster. A setting has the time of the command; the latest one counts, also on a node that was down.

use super::{Balance, KEY, unix_ms};
use dunlin_nest::Record;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_proto::load::{Balancing, NodeLoad};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// By how much the clocks of two nodes may differ, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 24 * 3600 * 1000;
const TELL_WITHIN: Duration = Duration::from_secs(1);

/// Whether nodes balance themselves, and when that was set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Setting {
    /// In milliseconds since 1970; 0 if it was never set.
    at_ms: u64,
    pub(super) mode: Balancing,
}

impl Record for Setting {
    const KIND: &'static str = "balancing";
    const VERSION: u16 = 1;
}

/// What is known of a node's load.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct News {
    about: Slot,
    /// How long ago that was, in milliseconds. The clocks of the nodes differ.
    age_ms: u64,
    load: NodeLoad,
}

/// Tells a node the loads that this one knows, and the setting. The reply is the other's setting.
#[derive(Debug, Serialize, Deserialize)]
struct TellNews {
    news: Vec<News>,
    setting: Setting,
}

request!(TellNews, "news of loads", Setting);

impl Balance {
    pub(super) fn serve_news(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |balance, _, TellNews { news, setting }| {
            let now = balance.now();
            let mut machine = lock(&balance.machine);
            for News { about, age_ms, load } in news {
                let at = now.saturating_sub(Duration::from_millis(age_ms));
                machine.learn(about, at, load);
            }
            drop(machine);
            balance.adopt(setting)
        });
    }

    /// Tells one other node what this one knows.
    pub(super) fn spread_news(&self, own: NodeLoad) {
        let others = self.tasks.peers.others();
        let now = self.now();
        let Some(to) = others.get(now.as_nanos() as usize % others.len().max(1)) else {
            return;
        };
        let news = lock(&self.machine).news(now, own);
        let news = news.into_iter().map(|(about, at, load)| News {
            about,
            age_ms: now.saturating_sub(at).as_millis() as u64,
            load,
        });
        let told = TellNews {
            news: news.collect(),
            setting: *self.setting.lock(),
        };
        // A node that does not answer hears of it from another one.
        if let Ok(setting) = self.tasks.peers.ask_within(*to, &told, TELL_WITHIN)
            && let Err(failure) = self.adopt(setting)
        {
            tracing::warn!("the setting for balancing is not kept: {}", failure.message);
        }
    }

    /// Sets whether the nodes of the cluster balance themselves. Returns the names of those that did not answer.
    pub fn set_mode(&self, mode: Balancing) -> Result<Vec<String>, Failure> {
        let before = self.setting.lock().at_ms;
        let setting = Setting {
            // A clock may have been set back since the last command.
            at_ms: unix_ms().max(before.saturating_add(1)),
            mode,
        };
        self.adopt(setting)?;
        let told = TellNews { news: vec![], setting };
        let answers = self.tasks.peers.ask_others(&told, TELL_WITHIN);
        let silent = answers.into_iter().filter(|(_, answer)| answer.is_err());
        Ok(silent.map(|(slot, _)| self.tasks.peers.name(slot)).collect())
    }

    /// Takes a setting if it is later than that of this node. Returns the one that counts. A setting of the future is not
    /// believed: nobody could change it any more.
    fn adopt(&self, setting: Setting) -> Result<Setting, Failure> {
        let mut own = self.setting.lock();
        if setting.at_ms > own.at_ms && setting.at_ms <= unix_ms() + CLOCKS_DIFFER_MS {
            let shelf = self.tasks.nest.shelf::<Setting>();
            shelf.keep(KEY, &setting, &[]).map_err(nest_failure)?;
            *own = setting;
            tracing::info!(mode = ?setting.mode, "balancing is set");
        }
        Ok(*own)
    }
}
