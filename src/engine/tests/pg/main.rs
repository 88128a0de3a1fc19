//! Integration tests that run the engine against real PostgreSQL servers on the local machine.

#![allow(clippy::unwrap_used)]

mod adopt;
mod archives;
mod audit;
mod catalog;
mod copies;
mod declared;
mod disk;
mod failover;
mod full;
mod health;
mod interrupted;
mod libraries;
mod mutants;
mod names;
mod neighbours;
mod partitions;
mod refused;
mod release;
mod restores;
mod rig;
mod secure;
mod settings;
mod site;
mod slots;
mod timelines;
mod verify;
mod warnings;
