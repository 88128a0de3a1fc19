//! Compares Regent's forecast before a step with the write pause that the application then
//! observes.

use regent_report::life::{Condition, Pause};
use serde_json::Value;

use super::world::{Prediction, World, each};

/// A forecast assumes a quick promotion, and the lab shares its CPUs with the servers.
const MARGIN_MS: u64 = 6_000;

impl World<'_> {
    /// Asks `simulate` or a dry run, and returns whether it promises that writes return automatically.
    pub fn predict(&mut self, line: &str) -> bool {
        let answer = self.glance(line);
        let own = each(&answer["services"]).find(|it| it["service"] == *self.service);
        let forecast = own.unwrap_or(&answer["forecast"]);
        // Older releases predict no pause.
        if forecast["pause_ms"].is_null() && forecast["takes_writes"] != false {
            return false;
        }
        let pause_ms = forecast["pause_ms"].as_u64().filter(|_| forecast["doubt"].is_null());
        self.note_prediction(line, &forecast["summary"], pause_ms)
    }

    /// Asks whether the host of an instance may reboot.
    pub fn predict_reboot(&mut self, instance: &str) {
        let health = self.health();
        let one = each(&health["instances"]).find(|it| it["name"] == instance);
        let Some(host) = one.and_then(|it| it["locality"]["host"].as_str()) else { return };
        let line = format!("wait --can-reboot {host} --allow unprotected --within 0s");
        let answer = self.glance(&line);
        // The answer names no time, so the pause of an ordinary role change is the limit.
        if answer["checks"].is_array() {
            let pause_ms = Pause::RoleChange.ms().saturating_sub(MARGIN_MS);
            self.note_prediction(&line, &answer["checks"], Some(pause_ms));
        }
    }

    fn note_prediction(&mut self, line: &str, answer: &Value, pause_ms: Option<u64>) -> bool {
        let text = format!("`regent {line}` said {answer}");
        self.story.note(&text);
        // No report shows a setting that prevents the next start, and a replay slows down after the forecast.
        let is_hidden =
            self.is_under(Condition::FailingStart) || self.is_under(Condition::SlowReplay);
        self.current.prediction = (!is_hidden).then_some(Prediction { text, pause_ms });
        pause_ms.is_some() && !is_hidden
    }

    /// An optimistic prediction is a finding. A pessimistic one is only noted.
    pub fn judge_prediction(&mut self, paused_ms: u64) {
        let Some(Prediction { text, pause_ms }) = self.current.prediction.take() else { return };
        match pause_ms {
            Some(ms) if paused_ms > ms + MARGIN_MS => {
                self.object("forecast", format!("{text}, and writes paused for {paused_ms} ms"));
            }
            None if paused_ms < Pause::None.ms() / 2 => {
                self.story.note("the forecast was pessimistic")
            }
            _ => {}
        }
    }
}
