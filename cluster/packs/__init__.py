"""Every replica has the packs that its log names: the gate, copies, repair, scrub and sweep."""
