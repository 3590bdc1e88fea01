"""What earlier releases called things and how they stored them, as tables that are applied where input enters."""
