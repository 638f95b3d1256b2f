//! Every public item of the client library as 55a07e0 had it, and of `domain` and `codec` what its signatures lead to. Compiling it is
//! the check: what is missing, or is no longer what it was, is named by the compiler at its line here.

#![allow(dead_code, reason = "compiling it is the check")]

mod answers;
mod client;
mod deprecated;
mod journals;
mod names;
mod restore;
