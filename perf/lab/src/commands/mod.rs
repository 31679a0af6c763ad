//! The measurements, one subcommand each.

mod budget;
mod compare;
mod engine_cores;
mod engine_figures;
mod engine_scale;
mod fuse_figures;
mod goals;
mod guard;
mod idle_costs;
mod iscsi_figures;
mod master_scale;
mod mds_rates;
mod mds_state;
mod network_figures;
mod null_fuse;
mod path_compare;
#[cfg(feature = "glommio")]
mod path_glommio;
mod path_ring;
mod relay_fuse;
mod repair_figures;
mod scale_model;
mod store_scale;

/// The measurements behind docs/benchmarks.md. The scripts in perf/ set up what they need.
#[derive(clap::Parser)]
#[command(name = "pcs-lab", version)]
pub enum Command {
    Budget(budget::Args),
    Compare(compare::Args),
    EngineCores(engine_cores::Args),
    EngineFigures(engine_figures::Args),
    EngineScale(engine_scale::Args),
    FuseFigures(fuse_figures::Args),
    Goals(goals::Args),
    Guard(guard::Args),
    IdleCosts(idle_costs::Args),
    IscsiFigures(iscsi_figures::Args),
    MasterScale(master_scale::Args),
    MdsRates(mds_rates::Args),
    MdsState(mds_state::Args),
    NetworkFigures(network_figures::Args),
    NullFuse(null_fuse::Args),
    PathCompare(path_compare::Args),
    #[cfg(feature = "glommio")]
    PathGlommio(path_glommio::Args),
    PathRing(path_ring::Args),
    RelayFuse(relay_fuse::Args),
    RepairFigures(repair_figures::Args),
    ScaleModel(scale_model::Args),
    StoreScale(store_scale::Args),
}

impl Command {
    pub fn run(self) -> Result<(), Box<dyn std::error::Error>> {
        match self {
            Command::Budget(args) => budget::main(args)?,
            Command::Compare(args) => compare::main(args)?,
            Command::EngineCores(args) => engine_cores::main(args)?,
            Command::EngineFigures(args) => engine_figures::main(args)?,
            Command::EngineScale(args) => engine_scale::main(args)?,
            Command::FuseFigures(args) => fuse_figures::main(args)?,
            Command::Goals(args) => goals::main(args)?,
            Command::Guard(args) => guard::main(args)?,
            Command::IdleCosts(args) => idle_costs::main(args)?,
            Command::IscsiFigures(args) => iscsi_figures::main(args)?,
            Command::MasterScale(args) => master_scale::main(args)?,
            Command::MdsRates(args) => mds_rates::main(args)?,
            Command::MdsState(args) => mds_state::main(args)?,
            Command::NetworkFigures(args) => network_figures::main(args)?,
            Command::NullFuse(args) => null_fuse::main(args)?,
            Command::PathCompare(args) => path_compare::main(args)?,
            #[cfg(feature = "glommio")]
            Command::PathGlommio(args) => path_glommio::main(args)?,
            Command::PathRing(args) => path_ring::main(args)?,
            Command::RelayFuse(args) => relay_fuse::main(args)?,
            Command::RepairFigures(args) => repair_figures::main(args)?,
            Command::ScaleModel(args) => scale_model::main(args),
            Command::StoreScale(args) => store_scale::main(args)?,
        }
        Ok(())
    }
}
