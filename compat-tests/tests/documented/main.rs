//! The manual: its commands and programs are run as they are written there, its links lead somewhere, and its options and
//! messages are those of `dq-server`.
//!
//! `commands` finds the commands of all pages, and `shares` gives each to one test. A test fails if it leaves a command of
//! its share out, or runs one that the manual does not have. Tests that compile for minutes are ignored: `scripts/soak`
//! runs them.

mod backups;
mod certificates;
mod commands;
mod developing;
mod first_steps;
mod go;
mod installing;
mod links;
mod machine;
mod migrations;
mod operating;
mod pages;
mod reference;
mod salvage;
mod shares;
mod site;
mod sqlite_api;
mod steps;
mod volumes;
mod web;
