"""The simulator, experiments and benchmarks. The lab imports `decoupled_diloco`, and never the other way round."""
