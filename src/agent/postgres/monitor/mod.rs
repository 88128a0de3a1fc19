//! Background tasks that observe PostgreSQL and its host, and report to the agent's main loop. They
//! change no role. The pure core decides what their observations mean.

pub(crate) mod certificates;
pub(crate) mod children;
pub(crate) mod config_check;
pub(crate) mod data_size;
pub(crate) mod delay;
pub(crate) mod health;
pub(crate) mod logins;
pub(crate) mod peer_logins;
pub(crate) mod postmaster;
pub(crate) mod probes;
pub(crate) mod streams;
