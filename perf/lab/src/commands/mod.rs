//! The measurements, one subcommand each.

mod guard;
mod guests;
mod hosting;
mod master_scale;
mod mds_state;
mod store_scale;

/// The developers' measurements. The scripts in perf/ set up what they need.
#[derive(clap::Parser)]
#[command(name = "pcs-lab", version)]
pub enum Command {
    Guard(guard::Args),
    Guests(guests::Args),
    Hosting(hosting::Args),
    MasterScale(master_scale::Args),
    MdsState(mds_state::Args),
    StoreScale(store_scale::Args),
}

impl Command {
    pub fn run(self) -> Result<(), Box<dyn std::error::Error>> {
        match self {
            Command::Guard(args) => guard::main(args)?,
            Command::Guests(args) => guests::main(args)?,
            Command::Hosting(args) => hosting::main(args)?,
            Command::MasterScale(args) => master_scale::main(args)?,
            Command::MdsState(args) => mds_state::main(args)?,
            Command::StoreScale(args) => store_scale::main(args)?,
        }
        Ok(())
    }
}
