//! Collects what is wrong with the machines, and checks their ports.

use std::{fmt::Display, net::SocketAddr};

use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};

use super::{
    Plan,
    helper::{self, Request},
    machine::Machine,
};
use crate::{
    console::{Exit, Failure, counted},
    env::tls,
};

/// Fails unless this machine reaches one of a cluster's client addresses.
pub(super) async fn require_reachable(addresses: &[String]) -> Result<(), Failure> {
    let mut attempts: FuturesUnordered<_> = addresses
        .iter()
        .map(async |address| {
            helper::connect(address, true)
                .await
                .map_err(|why| format!("cannot reach {address}: {why}"))
        })
        .collect();
    let mut problems = Problems::default();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(()) => return Ok(()),
            Err(why) => problems.add(Plan::HERE, why),
        }
    }
    problems.refuse().map_err(|it| Failure {
        exit: Exit::CannotConnect,
        ..it.try_next(
            "start the servers, or open that port in the firewalls: this machine must reach it \
             directly, and not only through ssh",
        )
    })
}

#[derive(Debug, Default)]
pub(super) struct Problems(Vec<String>);

impl Problems {
    pub(super) fn add(&mut self, machine: &str, why: impl Display) {
        self.0.push(format!("\n  {machine}: {why}"));
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Fails with all of them.
    pub(super) fn refuse(self) -> Result<(), Failure> {
        self.refuse_after("nothing was changed")
    }

    pub(super) fn refuse_after(self, done: &str) -> Result<(), Failure> {
        match self.0.len() as u64 {
            0 => Ok(()),
            count => Err(Failure::refused(format!(
                "found {}; {done}:{}",
                counted(count, "problem"),
                self.0.concat()
            ))),
        }
    }

    /// Checks that a port is free, and listens there until the machine's next step, so that others can try to reach it.
    pub(super) async fn check_port(
        &mut self,
        machine: &Machine,
        address: SocketAddr,
    ) -> Result<bool, Failure> {
        let listens = machine.ask(Request::Listen(address)).await?;
        let cure = "run `ss -ltnp` on that machine to see which process uses the port";
        Ok(listens
            .map_err(|why| {
                self.add(
                    &machine.name,
                    format!("cannot listen on {address}: {why}; {cure}"),
                )
            })
            .is_ok())
    }

    /// Checks that each machine reaches each address.
    pub(super) async fn check_links<'a>(
        &mut self,
        machines: impl Iterator<Item = &'a Machine>,
        addresses: &[String],
    ) -> Result<(), Failure> {
        let from_each = machines.map(async |machine| {
            let mut found = Self::default();
            for address in addresses {
                let is_own = tls::host_of(address) == machine.name;
                if let Err(why) = machine
                    .ask(Request::Connect {
                        address: address.clone(),
                        is_own,
                    })
                    .await?
                {
                    found.add(&machine.name, format!("cannot reach {address}: {why}"));
                }
            }
            Ok::<_, Failure>(found.0)
        });
        self.0.extend(try_join_all(from_each).await?.concat());
        Ok(())
    }
}
