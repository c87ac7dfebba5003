@{
    RootModule           = 'Bellwether.psm1'
    ModuleVersion        = '0.4.0'
    GUID                 = 'aec913dc-e582-411a-8afb-cbe373502858'
    Author               = 'The Bellwether authors'
    Description          = 'Manages a Bellwether cluster through its REST API.'
    PowerShellVersion    = '7.4'
    CompatiblePSEditions = @('Core')
    FormatsToProcess     = @('Bellwether.Format.ps1xml')
    FunctionsToExport    = @(
        'Connect-Bellwether', 'Disconnect-Bellwether', 'Invoke-BwApi'
        'Get-BwVM', 'New-BwVM', 'Set-BwVM', 'Remove-BwVM', 'Checkpoint-BwVM', 'Remove-BwVMCheckpoint'
        'Import-BwVM', 'Export-BwVM'
        'Start-BwVM', 'Stop-BwVM', 'Restart-BwVM', 'Suspend-BwVM', 'Resume-BwVM', 'Save-BwVM', 'Move-BwVM'
        'Get-BwCluster', 'Get-BwNode', 'Suspend-BwNode', 'Resume-BwNode'
        'Get-BwTask', 'Wait-BwTask', 'Stop-BwTask', 'Get-BwEvent'
        'Get-BwBackup', 'Backup-BwVM', 'Get-BwReplication'
        'Enable-BwVMReplication', 'Set-BwVMReplication', 'Suspend-BwVMReplication', 'Resume-BwVMReplication'
        'Remove-BwVMReplication', 'Get-BwRecoveryPoint', 'Remove-BwRecoveryPoint', 'Start-BwVMFailover', 'Stop-BwVMFailover'
        'Get-BwRecoveryPlan', 'Set-BwRecoveryPlan', 'Remove-BwRecoveryPlan', 'Start-BwRecoveryPlan'
        'Get-BwVMProtection', 'Protect-BwVM', 'Unprotect-BwVM', 'Invoke-BwCauRun'
        'Suspend-BwFailover', 'Resume-BwFailover', 'Stop-BwCluster', 'Start-BwCluster'
    )
    CmdletsToExport      = @()
    VariablesToExport    = @()
    AliasesToExport      = @()
}
