//! The `bank` workload transfers amounts between accounts and reads all balances.

use std::time::Duration;

use regent_checkers::{Kind, Op};
use serde_json::{Value, json};

use crate::crew::Running;
use crate::journal::Journal;
use crate::sql::Link;

const ACCOUNTS: i64 = 10;
const EACH: i64 = 100;
/// The sum of all accounts.
pub const TOTAL: i64 = ACCOUNTS * EACH;

/// The statements that make and fill the table.
pub fn table(tables: &str) -> String {
    format!(
        "CREATE TABLE {tables}accounts (id int PRIMARY KEY, balance bigint NOT NULL); \
         INSERT INTO {tables}accounts SELECT n - 1, {EACH} FROM generate_series(1, {ACCOUNTS}) n"
    )
}

/// One client, with about `every` between its transactions.
pub async fn run(mut link: Link, every: Duration, journal: Journal, running: Running) {
    let mut process = journal.process();
    let table = format!("{}accounts", link.scope().tables);
    let mut ticker = running.ticker(every);
    while ticker.next().await && link.ready(&running).await {
        let (op, statements) = if rand::random() {
            (link.op("read"), vec![format!("SELECT json_object_agg(id, balance) FROM {table}")])
        } else {
            let from = rand::random_range(0..ACCOUNTS);
            let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
            let amount = rand::random_range(1..=5_i64);
            let add =
                |(id, sum)| format!("UPDATE {table} SET balance = balance + {sum} WHERE id = {id}");
            let value = json!({ "from": from, "to": to, "amount": amount });
            (Op { value, ..link.op("transfer") }, [(from, -amount), (to, amount)].map(add).into())
        };
        process.invoke(&op);
        let mut ended = link.transact(op, &statements, false).await;
        if ended.kind == Kind::Ok && ended.op.f == "read" {
            let text = ended.rows[0].first().and_then(|row| row.get(0)).unwrap_or("{}");
            ended.op.value = serde_json::from_str::<Value>(text).expect("the server gives JSON");
        }
        process.end(ended.kind, ended.op);
    }
}
