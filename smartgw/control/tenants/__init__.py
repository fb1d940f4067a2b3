"""The limits of tenants, which every feature honors. The tenants feature manages them."""
