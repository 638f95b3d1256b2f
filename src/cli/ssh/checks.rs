//! Collects what is wrong with the machines, and checks their ports.

use std::{fmt::Display, net::SocketAddr};

use futures::future::try_join_all;

use super::{helper::Request, machine::Machine};
use crate::{
    console::{Failure, counted},
    env::tls,
};

#[derive(Debug, Default)]
pub(super) struct Problems(Vec<String>);

impl Problems {
    pub(super) fn add(&mut self, machine: &str, why: impl Display) {
        self.0.push(format!("\n  {machine}: {why}"));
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
        let cure = "`ss -ltnp` there shows who has the port";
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
